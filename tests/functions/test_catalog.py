"""``Catalog``: who serves a function, how long a caller waits for it, and whom it asks for descriptions."""

import asyncio
import json

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.functions.catalog import MAX_DESCRIPTION_BYTES, hash_of, timed_out, unknown_function
from zmesh.messaging.pending_requests import DEADLINE

pytestmark = pytest.mark.computes

SETTLED_S = 5.0  # until no node is young any more


def add(a: int, b: int = 1) -> int:
    return a + b


def catalog_of(node):
    return node._functions.catalog


def now():
    return asyncio.get_running_loop().time()


async def took_s(work):
    began = now()
    await work
    return now() - began


class Poser:
    """Agents that announce one function, count the requests for its description, and answer after a delay."""

    def __init__(self, name="posed", delay_s=0.0, size=0, **fields):
        self.name = name
        self.delay_s = delay_s
        self.description = json.dumps({"name": name, **fields}).encode().ljust(size)
        self.requests = []  # the time, the node and the payload of each

    async def register(self, *nodes):
        def handler_of(node):
            async def handle(message):
                self.requests.append((now(), node.node_id, message.payload))
                await asyncio.sleep(self.delay_s)
                return self.description

            return handle

        metadata = {"function": hash_of(self.description)}
        self.agents = [await node.register_agent(None, [self.name], handler_of(node), metadata) for node in nodes]
        await asyncio.sleep(0.5)
        return self


def test_the_hash_of_a_description_is_half_of_its_sha_256():
    assert hash_of(b"") == "e3b0c44298fc1c149afbf4c8996fb924"


@pytest.mark.parametrize(
    ("name", "known", "ending"),
    [
        ("ad", ["ADD", "print"], "; did you mean 'ADD'?"),
        ("item", ["item1", "item12", "item123", "item1234"], "; did you mean 'item1' or 'item12' or 'item123'?"),
        ("zzz", "ba", "; the mesh has 'a', 'b'"),
        ("zzz", "abcdefghij", "'h', 'i', 'j'"),
        ("zzz", "abcdefghijk", "'h', 'i', 'j', and 1 more"),
        ("zzz", "abcdefghijklmnopqrstuvw", "'h', 'i', 'j', and 13 more"),
        ("zzz", [], "run 'zmesh doctor' if you have"),
    ],
)
def test_an_unknown_name_gets_the_nearest_known_ones(name, known, ending):
    assert str(unknown_function(name, known)).endswith(ending)


@pytest.mark.parametrize(("timeout_s", "shown"), [(1.23456, "1.235"), (0.0001, "0.0001"), (30.0, "30")])
def test_a_timeout_is_shown_in_milliseconds_unless_it_is_shorter(timeout_s, shown):
    assert timed_out("add", timeout_s) == f"add timed out after {shown} s"


@simulated
async def test_the_workers_of_a_function_are_listed_by_age_until_their_node_is_gone(mesh):
    a = await mesh.node("a")
    await a.register_agent(1, ["add"])
    await a.register_agent(2, [], metadata={"function": "0"})
    await a.register_agent(3, ["other", "add"], metadata={"function": "0"})
    host = mesh.program("b", lambda network: network.serve(add))
    await asyncio.sleep(SETTLED_S)
    await a.serve(add)
    catalog = catalog_of(a)

    def workers(name="add"):
        return [(each.node_id, each.version[0], each.is_silent) for each in catalog.workers(name)]

    assert workers() == [("b", "add", False), ("a", "add", False)]
    assert workers(None) == [("a", "other", False), *workers()]
    host.pause()
    seen = []
    while len(workers()) == 2:
        seen.append(workers()[0])
        await asyncio.sleep(0.1)
    assert (seen[-1], workers(), workers(None)[1:]) == (("b", "add", True), [("a", "add", False)], workers())


@simulated
async def test_a_worker_is_new_for_the_given_time_while_its_node_is_active(mesh):
    a = await mesh.node("a")
    catalog = catalog_of(a)
    assert not catalog.has_new_worker("add", 10.0)
    await a.serve(add)
    await asyncio.sleep(30.0)
    assert [catalog.has_new_worker("add", within_s) for within_s in (29.99, 30.01)] == [False, True]
    await a.drain()
    assert not catalog.has_new_worker("add", 100.0)


@simulated
async def test_an_error_says_why_no_worker_takes_a_call(mesh):
    a = await mesh.node("a")
    await a.serve(add)
    catalog = catalog_of(a)
    assert "; the mesh has 'add' (" in str(catalog.unknown("zzz"))
    assert "nor any other" in str(catalog.unknown("add"))
    for name in ("add", "zzz"):
        assert str(catalog.unavailable(name, zmesh.UnknownAgent("why"))).endswith("right now: why")
    await mesh.node("b")
    assert str(catalog.unknown("zzz")).endswith("'add'")


@simulated
async def test_a_missing_function_is_waited_for_only_while_another_node_is_young(mesh):
    a = await mesh.node("a")
    await asyncio.sleep(SETTLED_S)
    catalog = catalog_of(a)
    await a.serve(add)
    b = await mesh.node("b")
    started_s = now() - (b.registry.nodes()[0].last_heartbeat - b.info().incarnation) / 1000
    assert await took_s(catalog.describe("add")) < 0.01
    assert await took_s(catalog.describe("zzz", 0.2)) == pytest.approx(0.2, abs=0.01)
    await catalog.describe("zzz")
    assert now() - started_s == pytest.approx(1.5, abs=0.1)
    assert await took_s(catalog.discover("zzz", 10.0)) < 0.01
    await asyncio.sleep(SETTLED_S)
    assert await took_s(catalog.discover("zzz", 10.0)) < 0.01
    assert (await catalog.discover("zzz", 10.0), await catalog.discover("add", 10.0)) == (False, True)


@simulated
async def test_discovery_waits_for_a_silent_worker_for_what_is_left_of_the_timeout(mesh):
    a = await mesh.node("a")
    host = mesh.program("b", lambda network: network.serve(add))
    await asyncio.sleep(20.0)
    catalog = catalog_of(a)
    host.pause()
    while not catalog.workers("add")[0].is_silent:  # noqa: ASYNC110  # simulated time
        await asyncio.sleep(0.05)
    began = now()
    with pytest.raises(zmesh.RequestTimeout, match=r"after 0\.9 s: its workers are not responding \(b\)"):
        await catalog.discover("add", 0.9, 0.6)
    assert now() - began == pytest.approx(0.3, abs=0.01)
    token = DEADLINE.set(now() + 0.2)
    with pytest.raises(zmesh.RequestTimeout, match=r"after 0\.5 s"):
        await catalog.discover("add", 5.0, 0.3)
    DEADLINE.set(now() + 100.0)
    with pytest.raises(zmesh.RequestTimeout, match=r"after 0\.1 s"):
        await catalog.discover("add", 0.1)
    DEADLINE.reset(token)
    assert await took_s(catalog.describe("add")) < 0.01, "a list does not wait for a silent worker"
    host.resume()
    assert await catalog.discover("add", 5.0)


@simulated
async def test_a_description_is_fetched_once_and_again_after_nobody_has_served_it(mesh):
    a, b = await mesh.pair()
    poser = await Poser().register(b)
    assert [len(each) for each in await asyncio.gather(a.functions("posed"), a.functions(), a.functions())] == [1] * 3
    await a.functions()
    assert len(poser.requests) == 1
    await poser.agents[0].close()
    await asyncio.sleep(0.5)
    assert await a.functions() == []
    await poser.register(b)
    await a.functions("posed")
    assert len(poser.requests) == 2


@simulated
async def test_the_descriptions_of_old_versions_do_not_pile_up_without_a_list(mesh):
    a = await mesh.node("a")
    first = Poser(description="0")
    for poser in (first, *(Poser(description=str(number)) for number in range(1, 5)), first):
        await poser.register(a)
        await a.functions("posed")
        await poser.agents[0].close()
    assert len(first.requests) == 2


@simulated
async def test_a_list_waits_one_second_for_a_description_and_the_next_list_has_it(mesh):
    a, b = await mesh.pair()
    await asyncio.sleep(SETTLED_S)
    await Poser(delay_s=9.9).register(b)
    await Poser("too slow", delay_s=10.1).register(b)
    assert await took_s(a.functions()) == pytest.approx(1.0, abs=0.01)
    assert await took_s(catalog_of(a).describe("posed", 3.0)) == pytest.approx(3.0, abs=0.01)
    await asyncio.sleep(7.0)
    assert [info.name for info in await a.functions()] == ["posed"]


@simulated
async def test_up_to_four_nodes_are_asked_in_turn_until_one_answers(mesh):
    nodes = [await mesh.node(name) for name in "abcde"]
    slow = await Poser("slow", delay_s=5.0).register(*nodes, nodes[0])
    quick = await Poser("quick", delay_s=0.3).register(*nodes)
    await nodes[0].functions()
    times = [at - slow.requests[0][0] for at, _, _ in slow.requests]
    assert times == pytest.approx([0.0, 0.2, 0.4, 0.6], abs=0.03)
    assert len({node for _, node, _ in slow.requests}) == 4
    assert len(quick.requests) == 2


@simulated
async def test_a_description_that_is_too_large_or_malformed_is_left_out(mesh):
    a = await mesh.node("a")
    await Poser("largest", size=MAX_DESCRIPTION_BYTES).register(a)
    await Poser("too large", size=MAX_DESCRIPTION_BYTES + 1).register(a)
    await Poser("no object", arguments={"properties": []}).register(a)
    for name in ("b", "z"):
        poser = Poser("m")
        poser.name = name
        await poser.register(a)
    assert [info.name for info in await a.functions()] == ["largest"]


@simulated
async def test_the_parameters_are_cached_for_a_tenth_of_a_second(mesh):
    a = await mesh.node("a")
    catalog = catalog_of(a)
    agent = await a.serve(add)
    assert catalog.parameters("add") is None
    await catalog.describe("add")
    assert catalog.parameters("add") == ["a", "b"]
    await agent.close()
    await asyncio.sleep(0.08)
    assert catalog.parameters("add") == ["a", "b"]
    await asyncio.sleep(0.03)
    assert catalog.parameters("add") is None


@simulated
async def test_one_durable_worker_gets_half_a_second_to_check_a_job(mesh):
    a = await mesh.node("a")
    catalog = catalog_of(a)
    assert not await catalog.check_job("posed", b"")
    plain = await Poser().register(a)
    with pytest.raises(zmesh.UsageError, match="not durable"):
        await catalog.check_job("posed", b"")
    durable = await Poser(durable=True).register(a, a)
    assert await catalog.check_job("posed", b"")
    durable.delay_s = 5.0
    began = now()
    assert not await catalog.check_job("posed", b'{"a":1}')
    assert now() - began == pytest.approx(0.5, abs=0.01)
    assert [payload for _, _, payload in plain.requests + durable.requests] == [b"?", b"?", b"?{}", b'?{"a":1}']
