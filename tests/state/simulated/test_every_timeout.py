"""Every public call ends at the timeout that the user has passed, although other nodes do not answer."""

import asyncio
from contextlib import suppress

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh import ConsistencyLevel
from zmesh.security import AuditQuery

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


async def without_a_majority(mesh):
    node = await voters(mesh)
    mesh.simulation.cut("b", "c")
    return node


async def with_a_silent_peer(mesh):
    node = await voters(mesh)
    mesh.simulation.cut("c")
    return node


@pytest.mark.parametrize("start", [without_a_majority, with_a_silent_peer])
@simulated
async def test_every_call_ends_at_its_timeout(mesh, start):
    node = await start(mesh)
    calls = calls_of(node, await node.register_agent(7))
    began = mesh.now

    async def duration_of(call):
        with suppress(zmesh.NetworkError):
            await call
        return mesh.now - began

    durations = dict(zip(calls, await asyncio.gather(*map(duration_of, calls.values())), strict=True))
    assert {name: seconds for name, seconds in durations.items() if seconds > TIMEOUT_S + MARGIN_S} == {}
