"""Actors while their nodes join, leave, crash and are cut off, in the simulator."""

import asyncio
import itertools
from functools import partial

import pytest

import zmesh
from tests.functions.actors.test_calls import Log, key_on
from tests.support.directed import directed, hub_of

pytestmark = pytest.mark.computes


def serve(node):
    return node.call(node.network.serve, Log)


def call(node, method, key, *arguments, **options):
    return node.call(node.network.remote(method, key=key, **options), *arguments)


def check_outcomes(lines, by_line):
    assert len(set(lines)) == len(lines)
    for line, outcome in by_line.items():
        if isinstance(outcome, int):
            assert lines[outcome - 1] == line
        elif not isinstance(outcome, zmesh.PeerLost | zmesh.RequestTimeout):
            assert isinstance(outcome, zmesh.MinorityPartition | zmesh.UnknownAgent)
            assert line not in lines


@pytest.mark.slow
@partial(directed, longest_s=200)
async def test_no_update_is_lost_or_applied_twice(mesh):
    hub = await hub_of(mesh)
    await serve(hub)
    outcomes = {key: {} for key in "abcdef"}
    numbers = itertools.count()
    is_over = False

    async def keep_adding(key):
        while not is_over:
            line = str(next(numbers))
            try:
                count = outcomes[key][line] = await call(hub, Log.add, key, line, 0.4)
            except zmesh.NetworkError as error:
                outcomes[key][line] = error
            else:
                assert len(await call(hub, Log.read, key, idempotent=True)) >= count

    def errors():
        return [each for by_line in outcomes.values() for each in by_line.values() if not isinstance(each, int)]

    callers = [asyncio.create_task(keep_adding(key)) for key in [*outcomes] * 2]
    other = await mesh.node("other", voter=False)
    await serve(other)
    await asyncio.sleep(3)
    await other.leave()
    assert errors() == []
    for _ in range(2):
        await other.start()
        await serve(other)
        await asyncio.sleep(4)
    for fault in (mesh.partition, mesh.paused):
        with fault("other"):
            await asyncio.sleep(12)
        await asyncio.sleep(5)
    is_over = True
    await asyncio.gather(*callers)

    assert errors()
    for key, by_line in outcomes.items():
        check_outcomes(await call(hub, Log.read, key), by_line)


@directed
async def test_idempotent_calls_survive_the_owner_whichever_host_they_reach_first(mesh):
    hub = await hub_of(mesh)
    other = await mesh.node("other", voter=False)
    await serve(hub)
    await serve(other)
    key = await hub.call(key_on, hub.network, "other")

    async def spell():
        return [letter async for letter in hub.network.remote(Log.spell, key=key, idempotent=True)("a")]

    reads = [call(hub, Log.read, key, 2, idempotent=True) for _ in range(4)]
    plain = call(hub, Log.add, key, "lost", 2)
    await asyncio.sleep(0.1)
    streams = [hub.call(spell) for _ in range(4)]
    await asyncio.sleep(0.1)
    mesh.kill("other")
    with pytest.raises(zmesh.PeerLost):
        await plain
    assert await asyncio.gather(*streams) == [["a"]] * 4
    assert all("lost" not in lines for lines in await asyncio.gather(*reads))


@directed
async def test_repeated_call_that_may_have_taken_effect_is_not_reported_as_unchanged(mesh):
    await hub_of(mesh)
    other = await mesh.node("other")
    await serve(other)
    await call(other, Log.add, "k", "first")
    mesh.kill("hub")
    with pytest.raises(zmesh.PeerLost, match="may or may not have taken effect"):
        await call(other, Log.add, "k", "in doubt", idempotent=True)


@directed
async def test_owner_that_is_cut_off_neither_reads_nor_writes(mesh):
    hub = await hub_of(mesh)
    other = await mesh.node("other")
    await serve(hub)
    await serve(other)
    key = await hub.call(key_on, hub.network, "other")
    agents = [agent for agent in other.network.registry.agents() if agent.node_id == "other"]
    own = {name: agent.agent_id for agent in agents for name in agent.capabilities}
    await call(other, Log.add, key, "before")
    running = call(other, Log.add, key, "cut off", 2, to=own["Log.add"])
    await asyncio.sleep(0.1)
    with mesh.partition("other"):
        await asyncio.sleep(1)
        with pytest.raises(zmesh.MinorityPartition, match=f"Log '{key}' is unavailable and unchanged"):
            await call(other, Log.read, key, to=own["Log.read"])
        with pytest.raises(zmesh.PeerLost, match="its node lost its lease"):
            await running
        assert await call(hub, Log.add, key, "after") == 2


@directed
async def test_call_without_the_store_names_the_machine_to_start(mesh):
    hub = await hub_of(mesh)
    other = await mesh.node("other")
    await serve(other)
    await call(other, Log.add, "k", "first")
    mesh.kill("hub")
    with pytest.raises(zmesh.PeerLost, match="the call to Log 'k' may or may not have taken effect"):
        await call(other, Log.add, "k", "in doubt")
    with pytest.raises(zmesh.MinorityPartition, match=r"Log 'k' is unavailable and unchanged: .*start hub"):
        await call(other, Log.add, "k", "refused", timeout_s=6)
    await hub.start()
    await asyncio.sleep(3)
    await call(other, Log.add, "k", "last")
    assert await call(other, Log.read, "k") in (["first", "last"], ["first", "in doubt", "last"])


@directed
async def test_call_fails_with_the_reason_if_no_store_can_be_created(mesh):
    await mesh.node("hub")
    alone = await mesh.node("alone")
    mesh.kill("hub")
    await serve(alone)
    with pytest.raises(zmesh.MinorityPartition, match=r"Log 'k' is unavailable and unchanged: .*Raft store"):
        await call(alone, Log.add, "k", "line", timeout_s=15)


@directed
async def test_last_host_finishes_its_running_call_and_refuses_the_queued_ones(mesh):
    hub = await hub_of(mesh)
    other = await mesh.node("other")
    await serve(other)
    await call(other, Log.read, "k")
    running = call(hub, Log.add, "k", "running", 2)
    await asyncio.sleep(0.1)
    queued = call(hub, Log.add, "k", "queued")
    await asyncio.sleep(0.1)
    assert not await other.call(other.network.drain, timeout_s=4)
    assert await running == 1
    with pytest.raises(zmesh.UnknownAgent):
        await queued


@zmesh.function(durable=True)
async def add_to_each(context: zmesh.Context, keys: list[str], seconds: float) -> list[int]:
    return [await context.step(context.network.remote(Log.add, key=key), "by job", seconds) for key in keys]


@directed
async def test_job_does_not_repeat_a_call_that_may_have_taken_effect(mesh):
    hub = await hub_of(mesh)
    other = await mesh.node("other")
    await serve(hub)
    await serve(other)
    await hub.call(hub.network.serve, add_to_each)
    key = await hub.call(key_on, hub.network, "other")
    job = await hub.call(hub.network.remote(add_to_each).spawn, [key], 5)
    await asyncio.sleep(3)
    mesh.kill("other")
    with pytest.raises(zmesh.HandlerFailed, match="PeerLost"):
        await hub.call(job.result)
