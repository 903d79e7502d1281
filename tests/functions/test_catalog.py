"""``Catalog``: who serves a function, how long a caller waits for it, and whom it asks for descriptions."""

import asyncio
import json

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.functions.catalog import MAX_DESCRIPTION_BYTES, hash_of, unknown_function
from zmesh.functions.jobs.queries.known_workers import REGISTRATION_S
from zmesh.messaging.pending_requests import DEADLINE, timed_out

pytestmark = pytest.mark.computes

SETTLED_S = 5.0  # until no node is young any more


def add(a: int, b: int = 1) -> int:
    return a + b


def now():
    return asyncio.get_running_loop().time()


async def took_s(work):
    began = now()
    await work
    return now() - began


async def failure_of(call, kind=zmesh.UnknownFunction):
    with pytest.raises(kind) as caught:
        await call
    return str(caught.value)


async def until_silent(node, name):
    while all(each.status is not zmesh.NodeStatus.INACTIVE for each in node.registry.nodes() if each.node_id == name):  # noqa: ASYNC110  # simulated time
        await asyncio.sleep(0.05)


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
async def test_the_workers_of_a_function_are_listed_until_their_node_is_gone(mesh):
    a = await mesh.node("a")
    await a.register_agent(1, ["plain"])
    await a.register_agent(2, [], metadata={"function": "0"})
    await a.register_agent(3, ["other", "add"], metadata={"function": "0"})
    host = mesh.program("b", lambda network: network.serve(add))
    await asyncio.sleep(SETTLED_S)
    assert [(info.name, info.nodes) for info in await a.functions()] == [("add", ("b",))]
    assert [info.nodes for info in await a.functions("add")] == [("b",)]
    assert (await failure_of(a.remote("zzz")())).endswith("the mesh has 'add', 'other'")
    await a.serve(add)
    host.pause()
    await until_silent(a, "b")
    assert [info.nodes for info in await a.functions("add")] == [("a", "b")]
    await asyncio.sleep(60.0)
    assert [info.nodes for info in await a.functions("add")] == [("a",)]


@simulated
async def test_the_description_is_that_of_most_workers_and_of_equals_the_oldest(mesh):
    a, b = await mesh.pair()
    await Poser(description="old").register(b)
    new = await Poser(description="new").register(a)
    assert [info.description for info in await a.functions()] == ["old"]
    await new.register(a)
    assert [info.description for info in await a.functions()] == ["new"]


@pytest.mark.parametrize("is_drained", [False, True])
@simulated
async def test_a_new_worker_on_an_active_node_gets_time_to_register_for_jobs(mesh, is_drained):
    a, b = await mesh.pair()
    await Poser(durable=True).register(b)
    began = now() - 0.5
    job = await a.remote("posed").spawn()
    if is_drained:
        await b.drain()
    await asyncio.sleep(began + REGISTRATION_S - 0.2 - now())
    assert bool((await job.status()).obstacle) == is_drained
    await asyncio.sleep(0.4)
    assert "no worker is accepting jobs" in (await job.status()).obstacle


@simulated
async def test_an_error_says_why_no_worker_takes_a_call(mesh):
    a = await mesh.node("a")
    assert "nor any other" in await failure_of(a.remote("add")())
    await a.serve(add)
    assert "; the mesh has 'add' (" in await failure_of(a.remote("zzz")())
    b = await mesh.node("b")
    assert (await failure_of(a.remote("zzz")())).endswith("'add'")
    await a.drain()
    await asyncio.sleep(0.5)
    assert (await failure_of(b.remote(add)(1))).endswith("its workers are shutting down or in maintenance (a)")


@simulated
async def test_a_missing_function_is_waited_for_only_while_another_node_is_young(mesh):
    a = await mesh.node("a")
    await asyncio.sleep(SETTLED_S)
    await a.serve(add)
    b = await mesh.node("b")
    started_s = now() - (b.registry.nodes()[0].last_heartbeat - b.info().incarnation) / 1000
    assert await took_s(a.functions("add")) < 0.01
    assert await took_s(failure_of(a.remote("zzz", timeout_s=0.2)())) == pytest.approx(0.2, abs=0.01)
    assert await a.functions("zzz") == []
    assert now() - started_s == pytest.approx(1.5, abs=0.1)
    assert await took_s(failure_of(a.remote("zzz")())) < 0.01
    await asyncio.sleep(SETTLED_S)
    assert await took_s(failure_of(a.remote("zzz")())) < 0.01


@simulated
async def test_discovery_waits_for_a_silent_worker_for_what_is_left_of_the_timeout(mesh):
    a = await mesh.node("a")
    host = mesh.program("b", lambda network: network.serve(add))
    await asyncio.sleep(20.0)
    host.pause()
    await until_silent(a, "b")
    began = now()
    text = await failure_of(a.remote("add", timeout_s=0.3)(1), zmesh.RequestTimeout)
    assert "after 0.3 s: its workers are not responding (b)" in text
    assert now() - began == pytest.approx(0.3, abs=0.01)
    token = DEADLINE.set(now() + 0.2)
    assert "after 0.2 s" in await failure_of(a.remote("add", timeout_s=5.0)(1), zmesh.RequestTimeout)
    DEADLINE.set(now() + 100.0)
    assert "after 0.1 s" in await failure_of(a.remote("add", timeout_s=0.1)(1), zmesh.RequestTimeout)
    DEADLINE.reset(token)
    assert await took_s(a.functions("add")) < 0.01, "a list does not wait for a silent worker"
    host.resume()
    assert await a.remote("add")(1) == 2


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
    call = a.remote("posed", timeout_s=3.0)("by position")
    assert await took_s(failure_of(call, zmesh.RequestTimeout)) == pytest.approx(3.0, abs=0.01)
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
    async def renamed(x: int) -> int:
        return x

    a = await mesh.node("a")
    agent = await a.serve(add)
    assert await a.remote("add")(1) == 2
    await agent.close()
    await a.serve(renamed, name="add")
    await asyncio.sleep(0.08)
    await failure_of(a.remote("add")(1), zmesh.InvalidArguments)
    await asyncio.sleep(0.03)
    assert await a.remote("add")(1) == 1


@simulated
async def test_one_durable_worker_gets_half_a_second_to_check_a_job(mesh):
    a = await mesh.node("a")
    plain = await Poser().register(a)
    assert "not durable" in await failure_of(a.remote("posed").spawn(), zmesh.UsageError)
    durable = await Poser(durable=True).register(a, a)
    await a.remote("posed").spawn()
    durable.delay_s = 5.0
    assert await took_s(a.remote("posed").spawn(a=1)) == pytest.approx(0.5, abs=0.05)
    payloads = [payload for _, _, payload in plain.requests + durable.requests]
    assert payloads == [b"?", b"?", b"?" + zmesh.pack({}), b"?" + zmesh.pack({"a": 1})]


@simulated
async def test_a_list_waits_for_the_functions_of_a_node_that_has_just_started(mesh):
    a = await mesh.node("a")
    await a.serve(add)
    await asyncio.sleep(SETTLED_S)
    b = await mesh.node("b")
    await a.registry.wait_for_nodes(2)
    listing = asyncio.create_task(a.functions())
    await asyncio.sleep(0.5)
    await b.serve(add, name="late")
    assert await took_s(listing) < 0.2
    assert [info.name for info in listing.result()] == ["add", "late"]


@simulated
async def test_a_node_without_functions_delays_lists_only_while_it_is_young(mesh):
    a = await mesh.node("a")
    await mesh.node("b")
    await a.registry.wait_for_nodes(2)
    await asyncio.sleep(1.0)
    assert 0.0 < await took_s(a.functions()) <= 0.75
    assert await took_s(a.functions()) == 0.0
