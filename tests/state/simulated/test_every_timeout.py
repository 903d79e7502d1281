"""Every public call ends at the timeout that the user has passed, whatever is wrong with the mesh."""

import asyncio
from contextlib import suppress

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh import ConsistencyLevel
from zmesh.security import AuditQuery
from zmesh.testing.environment import RunningNode, SimulatedHome
from zmesh.tools.framework.options import ClientSettings

TIMEOUT_S = 4.0
MARGIN_S = 1.2  # for the last question to a silent replica, or the withdrawal from a lock
LIMIT = {"timeout_s": TIMEOUT_S}


@zmesh.function(durable=True)
async def wait_for_ever() -> None:
    await asyncio.Event().wait()


async def enter(lock):
    async with lock:
        pass


async def drain(watch):
    async for _ in watch:
        pass


def calls_of(node, agent):
    state = node.state
    job = node.jobs.get("wait_for_ever", "one")
    calls = {
        "strong_status": state.strong_status(**LIMIT),
        "strong_usage": state.strong_usage(**LIMIT),
        "strong_snapshot": state.strong_snapshot(**LIMIT),
        "strong_transfer": state.strong_transfer("c", **LIMIT),
        "strong_set_voter": state.strong_set_voter("c", False, **LIMIT),
        "strong_items": state.strong_items(**LIMIT),
        "strong get": state.strong("key", **LIMIT).get(),
        "strong put": state.strong("key", **LIMIT).put(b"", ttl_s=60),
        "compare_and_set": state.strong("key", **LIMIT).compare_and_set(b"1", b"2"),
        "transact": state.transact(lambda transaction: transaction.get("other"), **LIMIT),
        "watch": drain(state.watch("nothing", **LIMIT)),
        "lock": enter(node.coordinator.lock("door", **LIMIT)),
        "holders": node.coordinator.holders(**LIMIT),
        "result": job.result(**LIMIT),
        "result_json": job.result_json(**LIMIT),
        "call": node.remote("nothing", **LIMIT)(),
        "request": agent.request(8, **LIMIT),
        "wait_for_agent": node.registry.wait_for_agent(9, **LIMIT),
        "wait_for_capability": node.registry.wait_for_capability("nothing", **LIMIT),
        "wait_for_nodes": node.registry.wait_for_nodes(9, **LIMIT),
        "ping": node.ping("c", **LIMIT),
        "activity": node.activity("c", **LIMIT),
        "end_maintenance": node.end_maintenance("c", **LIMIT),
        "all_losses": node.all_losses(**LIMIT),
        "reach": node.reach(**LIMIT),
        "apply_policy": node.apply_policy(b"", **LIMIT),
        "search_audit_logs": node.search_audit_logs(AuditQuery(), **LIMIT),
        "check_dialling": node.check_dialling(**LIMIT),
        "recover_store": node.recover_store(dry_run=True, **LIMIT),
    }
    for level in ConsistencyLevel:
        calls[f"{level.name} get"] = state.get("key", consistency=level, **LIMIT)
        calls[f"{level.name} put"] = state.put("key", b"", consistency=level, **LIMIT)
        calls[f"{level.name} delete"] = state.delete("key", consistency=level, **LIMIT)
    return calls


async def voters(mesh):
    a, _, c = [await mesh.node(name, voter=True) for name in "abc"]
    await a.serve(wait_for_ever)
    await a.remote(wait_for_ever).spawn_as("one")
    await c.register_agent(8)
    while len((await a.state.strong_status()).voters) < 3:  # noqa: ASYNC110  # there is no event
        await asyncio.sleep(0.5)
    return a


def with_frozen_neighbours(mesh, monkeypatch):
    """A node whose machine runs nodes that never answer, so that its discovery takes 15 s."""
    frozen = [RunningNode(f"frozen-{number}", 1, ("tcp://frozen:7650",)) for number in range(5)]
    monkeypatch.setattr(SimulatedHome, "local_nodes", lambda _: frozen)
    return mesh.network("new")


async def without_a_majority(mesh, _monkeypatch):
    node = await voters(mesh)
    mesh.simulation.cut("b", "c")
    return node


async def with_a_silent_peer(mesh, _monkeypatch):
    node = await voters(mesh)
    mesh.simulation.cut("c")
    return node


async def new_and_alone(mesh, monkeypatch):
    node = with_frozen_neighbours(mesh, monkeypatch)
    await node.join_network()
    return node


async def new_beside_a_store(mesh, monkeypatch):
    known = await voters(mesh)
    node = with_frozen_neighbours(mesh, monkeypatch)
    await node.join_network(known.info().addresses)
    return node


@pytest.mark.parametrize("start", [without_a_majority, with_a_silent_peer, new_and_alone, new_beside_a_store])
@simulated
async def test_every_call_ends_at_its_timeout(mesh, monkeypatch, start):
    node = await start(mesh, monkeypatch)
    calls = calls_of(node, await node.register_agent(7))
    began = mesh.now

    async def duration_of(call):
        with suppress(zmesh.NetworkError):
            await call
        return mesh.now - began

    durations = dict(zip(calls, await asyncio.gather(*map(duration_of, calls.values())), strict=True))
    assert {name: seconds for name, seconds in durations.items() if seconds > TIMEOUT_S + MARGIN_S} == {}


@simulated
async def test_timeout_during_discovery_does_not_claim_that_a_node_or_the_store_is_missing(mesh, monkeypatch):
    node = await new_and_alone(mesh, monkeypatch)
    with pytest.raises(zmesh.MinorityPartition, match=r"just started.* within 1 s \(frozen-0"):
        await node.state.strong_status(timeout_s=1)
    for call in node.ping("frozen-0", 1), node.recover_store(timeout_s=1), node.jobs.get("work", "one").result(1):
        with pytest.raises(zmesh.RequestTimeout, match="just started"):
            await call


@simulated
async def test_call_that_has_discovered_what_it_needs_succeeds_within_its_timeout(mesh, monkeypatch):
    node = await new_beside_a_store(mesh, monkeypatch)
    assert (await node.state.strong_status(timeout_s=1)).leader
    assert await node.ping("c", 1) < 1
    with pytest.raises(zmesh.MinorityPartition, match="just started"):
        await node.state.strong_set_voter("frozen-0", False, timeout_s=1)


@simulated
async def test_default_timeouts_wait_for_the_whole_discovery(mesh, monkeypatch):
    node = await new_and_alone(mesh, monkeypatch)
    statuses = node.state.strong_status(), node.state.strong_status(timeout_s=ClientSettings().timeout)
    *found, missing = await asyncio.gather(*statuses, node.ping("frozen-0"), return_exceptions=True)
    assert found == [zmesh.StrongStatus()] * 2
    assert isinstance(missing, zmesh.UsageError)
