"""Remotes, the server and the service: the details of options, errors, slots and timeouts."""

import asyncio
import functools
import json
import logging
import pickle
import re
from collections.abc import AsyncIterator, Iterator

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.node.remote_factory import RemoteFactory
from zmesh.node_interface import is_serving_here

pytestmark = pytest.mark.computes


async def nap(seconds: float = 0.0) -> float:
    await asyncio.sleep(seconds)
    return seconds


async def ticks(count: int, pause_s: float = 0.0) -> AsyncIterator[int]:
    for number in range(count):
        await asyncio.sleep(pause_s)
        yield number


@zmesh.function(durable=True)
async def keep(number: int) -> int:
    return number


def now():
    return asyncio.get_running_loop().time()


async def listed(items):
    return [item async for item in items]


async def failure_of(work, kind=zmesh.NetworkError):
    with pytest.raises(kind) as caught:
        await work
    return caught.value


async def serve_later(node, function, delay_s):
    await asyncio.sleep(delay_s)
    await node.serve(function)


def test_a_factory_must_say_how_it_makes_a_remote():
    with pytest.raises(TypeError, match="abstract"):
        RemoteFactory()


def test_the_kind_of_a_remote_follows_from_its_function():
    network = zmesh.AgentNetwork(zmesh.NetworkConfig())
    remotes = [network.remote(each) for each in (nap, ticks, "nap")]
    assert list(map(repr, remotes)) == ["Remote('nap')", "RemoteStream('ticks')", "NamedRemote('nap')"]
    for kind in (*map(type, remotes), zmesh.NamedCall):
        assert b"functions" not in pickle.dumps(kind)


@simulated
async def test_a_parameter_may_have_the_name_of_one_of_the_remote(mesh):
    @zmesh.function(durable=True)
    async def echo(job_id: str, self: str = "") -> str:
        return job_id + self

    async def spell(job_id: str, self: str = "") -> AsyncIterator[str]:
        yield job_id + self

    a = await mesh.node("a")
    await a.serve(echo)
    await a.serve(spell)
    for remote in (a.remote(echo), a.remote("echo")):
        assert await remote(job_id="a", self="b") == "ab"
        assert await remote.all("a", self="b") == {"a": "ab"}
        assert await listed(remote.map("a", self="b")) == ["ab"]
        assert await (await remote.spawn("a", self="b")).result() == "ab"
        assert await (await remote.spawn_as(repr(remote), job_id="a", self="b")).result() == "ab"
    stream = a.remote(spell)
    assert await listed(stream("a", self="b")) == ["ab"]
    assert (await stream.all("a", self="b"), await listed(stream.map("a", self="b"))) == ({"a": ["ab"]}, [["ab"]])


@simulated
async def test_a_call_by_name_is_a_coroutine_and_a_stream(mesh):
    a = await mesh.node("a")
    await a.serve(nap)
    await a.serve(ticks)
    assert await asyncio.create_task(a.remote("nap")(0.5)) == 0.5
    assert (await a.remote("ticks")(2), await listed(a.remote("ticks")(2))) == ([0, 1], [0, 1])
    task = asyncio.create_task(a.remote("nap")(9.0))
    await asyncio.sleep(1.0)
    task.cancel()
    await failure_of(task, asyncio.CancelledError)
    a.remote("nap")().close()


@simulated
async def test_a_call_by_position_needs_the_signature_in_time(mesh):
    async def never(_):
        await asyncio.sleep(100.0)

    a = await mesh.node("a")
    await a.register_agent(None, ["mute"], never, {"function": "0"})
    await a.register_agent(None, ["bytes"], never)
    began = now()
    error = await failure_of(a.remote("mute", timeout_s=2.0)(1), zmesh.RequestTimeout)
    assert ("no worker sent the function's signature" in str(error), now() - began) == (True, pytest.approx(2, abs=0.1))
    await failure_of(a.remote("bytes")(1), zmesh.UnknownFunction)
    await failure_of(a.remote("nobody")(1), zmesh.UnknownFunction)


@simulated
async def test_invalid_arguments_are_an_error_of_the_call_before_anything_is_sent(mesh):
    a = await mesh.node("a")
    await a.serve(keep)
    for work in (a.remote(keep)(1, 2), a.remote(keep).spawn("one"), a.remote("keep").spawn("one")):
        assert (await failure_of(work, zmesh.InvalidArguments)).is_of_call
    for columns in ((), (7,), ([1], 7)):
        with pytest.raises(zmesh.UsageError, match="an iterable for each parameter"):
            a.remote(keep).map(*columns)


@simulated
async def test_a_job_is_new_once_and_takes_no_destination(mesh):
    a = await mesh.node("a")
    remote = a.remote(keep)
    jobs = [await remote.spawn_as("one", 1), await remote.spawn_as("one", 1), remote.job("one")]
    assert [job.is_new for job in jobs] == [True, False, False]
    assert "to= cannot be used" in str(await failure_of(a.remote(keep, to=7).spawn(1), zmesh.UsageError))
    await a.serve(nap)
    assert "not durable" in str(await failure_of(a.remote(nap).spawn(), zmesh.UsageError))


@simulated
async def test_the_wait_for_a_worker_counts_towards_the_timeout(mesh):
    a = await mesh.node("a")
    await asyncio.sleep(5.0)
    b = await mesh.node("b")
    began = now()
    calls = {
        "call": a.remote(nap, timeout_s=2.0)(9.0),
        "stream": listed(a.remote(ticks, timeout_s=2.0)(9, 0.9)),
        "both limits": a.remote(nap, timeout_s=2.0, idle_timeout_s=8.0)(9.0),
    }

    async def failed_after_s(call):
        await failure_of(call, zmesh.RequestTimeout)
        return now() - began

    times = await asyncio.gather(
        serve_later(b, nap, 0.6), serve_later(b, ticks, 0.6), *map(failed_after_s, calls.values())
    )
    assert times[2:] == pytest.approx([2.0] * 3, abs=0.05)


@simulated
async def test_a_stream_or_an_idle_timeout_has_no_total_limit_after_the_wait_for_a_worker(mesh):
    async def work(context: zmesh.Context) -> str:
        for _ in range(5):
            await asyncio.sleep(1.0)
            context.progress(text="on")
        return "done"

    a = await mesh.node("a", request_timeout_s=2.0)
    b = await mesh.node("b")
    calls = a.remote(work, idle_timeout_s=2.0)(), listed(a.remote(ticks)(5, 1.0))
    results = await asyncio.gather(serve_later(b, work, 0.3), serve_later(b, ticks, 0.3), *calls)
    assert results[2:] == ["done", [0, 1, 2, 3, 4]]


@simulated
async def test_a_timeout_says_how_long_the_call_was_queued(mesh):
    a = await mesh.node("a")
    await a.serve(nap, concurrency=1)
    for queued_s, shown in ((0.05, ""), (0.26, " (0.3 s queued)"), (9.44, " (9.4 s queued)"), (10.4, " (10 s queued)")):
        first = asyncio.ensure_future(a.remote(nap)(queued_s))
        await asyncio.sleep(0.001)
        error = await failure_of(a.remote(nap, timeout_s=20.0)(99.0), zmesh.RequestTimeout)
        assert str(error) == f"nap on a timed out after 20 s{shown}"
        await first


@simulated
async def test_a_timeout_says_whether_the_deadline_was_inherited(mesh):
    errors = []

    async def outer(inner_s: float) -> None:
        inner = asyncio.ensure_future(failure_of(a.remote(nap, timeout_s=inner_s)(99.0)))
        errors.append(inner)
        await asyncio.shield(inner)

    a = await mesh.node("a")
    await a.serve(nap)
    await a.serve(outer)
    for inner_s in (1.7, 1.95, 9.0):
        await asyncio.gather(a.remote(outer, timeout_s=2.0)(inner_s), return_exceptions=True)
    assert ["inherited" in str(await error) for error in errors] == [False, True, True]


@simulated
async def test_errors_name_the_function_and_an_agent_that_is_gone_keeps_its_error(mesh):
    async def fail(text: str) -> None:
        raise KeyError(text) if text else KeyError

    a = await mesh.node("a")
    await a.serve(fail)
    errors = [str(await failure_of(a.remote(fail)(text))) for text in ("tea", "")]
    assert errors == ["fail raised KeyError: 'tea'", "fail raised KeyError"]
    assert type(await failure_of(a.remote(nap, to=7)())) is zmesh.UnknownAgent
    host = mesh.program("b", lambda network: network.serve(nap))
    await asyncio.sleep(3.0)
    call = asyncio.ensure_future(a.remote(nap, timeout_s=100.0)(99.0))
    await asyncio.sleep(1.0)
    host.kill()
    assert str(await failure_of(call, zmesh.PeerLost)).startswith("nap: ")


@simulated
async def test_map_is_64_calls_ahead_of_its_reader(mesh):
    started = []

    async def note(number: int) -> None:
        started.append(number)

    a = await mesh.node("a")
    await a.serve(note)
    results = a.remote(note).map(range(200))
    await anext(results)
    await asyncio.sleep(1.0)
    await results.aclose()
    assert len(started) == 65


@simulated
async def test_all_names_the_agents_of_a_node_that_has_several(mesh):
    a, b = await mesh.pair()
    for node, agent_id in ((a, 1), (b, 2), (b, 3)):
        await node.serve(nap, agent_id=agent_id)
    await asyncio.sleep(1.0)
    assert list(await a.remote(nap).all()) == ["a", "b/2", "b/3"]
    await failure_of(a.remote(ticks).all(1), zmesh.UnknownFunction)


# -- the server --------------------------------------------------------------------------------------------------------


@simulated
async def test_a_description_says_durable_only_if_the_function_is(mesh):
    a = await mesh.node("a")
    asker = await a.register_agent()
    agents = [await a.serve(function) for function in (nap, keep)]
    answers = [json.loads((await asker.request(agent.agent_id, b"?")).payload) for agent in agents]
    assert [each.get("durable") for each in answers] == [None, True]
    assert (await asker.request(agents[1].agent_id, b'?{"number": 1}')).payload == b""
    for payload in (b"?1", b'??{"number": 1}'):
        await failure_of(asker.request(agents[1].agent_id, payload), zmesh.InvalidArguments)


@simulated
async def test_what_cannot_be_served_is_refused(mesh):
    a = await mesh.node("a")
    for function, options, text in (
        (7, {}, "takes a function"),
        (int, {}, "takes a function"),
        (zmesh.function(durable=True)(lambda: (yield)), {"name": "items"}, "is a generator"),
        (keep, {"name": "a/b"}, "without '/'"),
    ):
        assert text in str(await failure_of(a.serve(function, **options), zmesh.UsageError))
    await a.serve(nap, name="a/b")


@simulated
async def test_a_function_is_called_by_a_message_to_its_group_but_not_by_a_broadcast(mesh):
    calls = []

    @zmesh.function(raises=KeyError)
    async def note(word: str) -> None:
        calls.append(word)
        raise KeyError(word)

    a = await mesh.node("a")
    agent = await a.serve(note)
    await agent.join_group("notes")
    sender = await a.register_agent()
    await sender.broadcast(b'{"word": "all"}')
    await sender.publish("notes", b'{"word": "group"}')
    await asyncio.sleep(1.0)
    assert calls == ["group"]
    receipt = await sender.send(agent.agent_id, b'{"word": "sent"}')
    await failure_of(receipt.handled(1.0))
    assert a.statistics().handlers_failed == 2, "nobody waits for these errors, so they are not expected"


@simulated
async def test_invalid_arguments_of_a_nested_call_are_a_listed_error_and_a_refusal_is_not(mesh):
    @zmesh.function(raises=zmesh.UsageError)
    async def check(is_nested: bool) -> None:
        if is_nested:
            await a.remote(nap)(1, 2)
        raise zmesh.InvalidArguments("no")

    a = await mesh.node("a")
    await a.serve(check)
    assert (await failure_of(a.remote("check")(is_nested=True), zmesh.HandlerFailed)).is_expected
    await failure_of(a.remote("check")(is_nested=False), zmesh.InvalidArguments)


@simulated
async def test_every_kind_of_stream_raises_its_listed_errors_and_is_closed(mesh, caplog):
    closed = []

    @zmesh.function(raises=KeyError)
    def plain(fails: bool) -> Iterator[int]:
        try:
            while not fails:
                yield 1
            raise KeyError("plain")
        finally:
            closed.append("plain")
            if not fails:
                raise ValueError("while closing")

    async def endless() -> AsyncIterator[int]:
        try:
            while True:
                yield 1
        finally:
            closed.append("returned")

    async def returned() -> AsyncIterator[int]:
        return endless()

    a = await mesh.node("a")
    await a.serve(plain)
    await a.serve(returned)
    await failure_of(listed(a.remote(plain)(True)), KeyError)
    for items in (a.remote(plain, ahead=1)(False), a.remote(returned, ahead=1)()):
        await anext(items)
        await items.aclose()
        await asyncio.sleep(0.1)
    assert closed == ["plain", "plain", "returned"]
    assert "the generator plain raised an exception while it was being closed" in caplog.text


@pytest.mark.parametrize(("max_bytes", "count"), [(9_999, 10), (10_000, 11)])
@simulated
async def test_a_stream_that_is_awaited_ends_at_the_size_of_a_message(mesh, max_bytes, count):
    made = []

    async def blocks() -> AsyncIterator[bytes]:
        while True:
            made.append(None)
            yield bytes(997)  # 1,000 in MessagePack

    a = await mesh.node("a", max_message_bytes=max_bytes)
    await a.serve(blocks)
    error = await failure_of(a.remote("blocks")(), zmesh.HandlerFailed)
    assert (error.error_type, len(made)) == ("MessageTooLarge", count)


# -- the service -------------------------------------------------------------------------------------------------------


@simulated
async def test_a_node_serves_until_it_leaves(mesh, caplog):
    a = await mesh.node("a")
    assert not is_serving_here()
    first = await a.serve(nap)
    await a.serve(nap)
    assert (is_serving_here(), [each for each in caplog.records if each.levelno >= logging.WARNING]) == (True, [])
    await first.close()
    await a.serve(ticks)
    assert [agent.weight for agent in a.registry.agents()] == [1, 1]
    await a.leave_network()
    assert not is_serving_here()


@simulated
async def test_calls_that_wait_for_a_slot_do_not_use_up_the_handlers(mesh):
    a = await mesh.node("a", handler_concurrency=2)
    await a.serve(nap)
    await a.serve(nap, name="wide", concurrency=5)
    for name, count, expected_s in (("nap", 2, 1.0), ("nap", 3, 2.0), ("wide", 5, 1.0)):
        began = now()
        await asyncio.gather(*(a.remote(name)(seconds=1.0) for _ in range(count)))
        assert now() - began == pytest.approx(expected_s, abs=0.1)


def defined_in(module, qualified_name, name="load", *, durable=True):
    def function() -> None:
        pass

    function.__module__ = module
    function.__qualname__ = qualified_name
    function.__name__ = name
    return zmesh.function(function, durable=durable)


@pytest.mark.parametrize(
    ("first", "second", "outcome"),
    [
        (defined_in("a", "load"), defined_in("b", "load"), "refused"),
        (defined_in("a", "load"), functools.partial(defined_in("a", "load")), ""),
        (defined_in("a", "load"), defined_in("b", "add", "add"), ""),
        (defined_in("a", "load"), defined_in("b", "save", "save"), ""),
        (defined_in("b", "load"), defined_in("a", "load", durable=False), "calls"),
        (defined_in("a", "load", durable=False), defined_in("b", "load"), "calls"),
        *[(defined_in("a", "load"), defined_in("b", f"{owner}.load"), "jobs") for owner in "Az"],
        *[(defined_in("a", f"{owner}.load"), defined_in("b", f"{owner}.load"), "jobs") for owner in "Az"],
    ],
)
@simulated
async def test_namesakes_are_refused_if_both_are_durable_functions_and_otherwise_get_a_warning(
    mesh, caplog, first, second, outcome
):
    a = await mesh.node("a")
    await a.serve(nap)
    await a.serve(first)
    if outcome == "refused":
        assert "a.load and b.load are both served" in str(await failure_of(a.serve(second), zmesh.UsageError))
        await a.serve(second, name="load")  # by intent
    else:
        await a.serve(second)
        assert re.findall(r"would get the (\w+) of the other", caplog.text) == ([outcome] if outcome else [])


@simulated
async def test_under_a_policy_a_function_calls_from_its_own_agent_even_if_its_node_has_called_before(mesh):
    senders = []

    async def outer() -> None:
        await a.remote("inner")()

    a = await mesh.node("a")
    await a.register_agent(None, ["inner"], lambda message: senders.append(message.from_agent) or b"\xc0")
    await a.serve(outer, agent_id=7)
    await a.apply_policy(b'[all]\nnodes = ["a"]\nmay.do = "everything"\n')
    await a.remote("inner")()
    await a.remote(outer)()
    assert [sender == 7 for sender in senders] == [False, True]


@simulated
async def test_a_job_does_not_repeat_a_stream_whose_worker_is_lost_before_its_first_item(mesh):
    @zmesh.function(durable=True)
    async def read(context: zmesh.Context) -> str:
        error = await failure_of(listed(context.network.remote(ticks)(1, 5.0)))
        return type(error).__name__

    a = await mesh.node("a")
    host = mesh.program("b", lambda network: network.serve(ticks))
    await a.serve(read)
    await asyncio.sleep(5.0)
    job = await a.remote(read).spawn()
    await asyncio.sleep(1.0)
    host.pause()
    assert await job.result(100.0) in ("PeerLost", "RequestTimeout")
