"""Recovery of the Raft store after most of its voters are lost, with whole nodes."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.directed import DirectedMesh, DirectedNode, directed
from tests.support.real_meshes import node_of
from zmesh import IncidentKind
from zmesh.base.records import StrongPart
from zmesh.node.own_record import OwnRecord
from zmesh.security.policy.enforcer import AccessControl
from zmesh.state.host import StateHost
from zmesh.state.protocol.kv_store import KeyValueStore
from zmesh.state.protocol.recovery import check_one_store, recovered_id, supersedes, with_counters_advanced
from zmesh.state.strong import replica_lifecycle

SETTLE_S = 15.0
patiently_directed = partial(directed, longest_s=600.0)


async def servers(mesh: DirectedMesh, names: str) -> list[DirectedNode]:
    nodes = [await mesh.node(name, voter=True) for name in names]
    await put(nodes[0], "plan", b"go")
    await asyncio.sleep(SETTLE_S)
    assert await voters(nodes[0]) == list(names)
    return nodes


async def put(node: DirectedNode, key: str, value: bytes) -> None:
    await node.call(node.network.state.strong(key).put, value)


async def get(node: DirectedNode, key: str) -> bytes | None:
    return await node.call(node.network.state.strong(key).get)


async def voters(node: DirectedNode) -> list[str]:
    status = await node.call(node.network.state.strong_status)
    return sorted(voter.node_id for voter in status.voters)


async def revision(node: DirectedNode) -> int:
    return (await node.call(node.network.state.strong_status)).revision


@pytest.mark.sweep
@pytest.mark.parametrize(("lost", "caller"), [("ab", "c"), ("bc", "a"), ("ab", "client")])
@patiently_directed
async def test_the_store_continues_from_the_last_replica(mesh: DirectedMesh, lost: str, caller: str) -> None:
    nodes = {node.name: node for node in await servers(mesh, "abc")}
    nodes["client"] = await mesh.node("client", client=True)
    await put(nodes[caller], "late", b"yes")
    await asyncio.sleep(1.0)
    mesh.kill(*lost)
    (survivor,) = set("abc") - set(lost)
    planned = await nodes[caller].call(nodes[caller].network.recover_store, dry_run=True)
    with pytest.raises(zmesh.MinorityPartition, match="zmesh raft recover"):
        await get(nodes[caller], "plan")
    done = await nodes[caller].call(nodes[caller].network.recover_store)
    assert (planned.is_done, done.is_done, done.source, done.lost_voters) == (False, True, survivor, tuple(lost))
    for node in (nodes[survivor], nodes["client"]):
        await asyncio.sleep(1.0)
        assert (await get(node, "plan"), await get(node, "late")) == (b"go", b"yes")
        await put(node, node.name, b"after")
    await nodes[survivor].start()
    await asyncio.sleep(SETTLE_S)
    assert await get(nodes["client"], survivor) == b"after"


@pytest.mark.parametrize("has_snapshot", [False, True])
@patiently_directed
async def test_a_replica_restarted_without_a_majority_reports_its_whole_log(
    mesh: DirectedMesh, has_snapshot: bool
) -> None:
    a, b, c = await servers(mesh, "abc")
    if has_snapshot:
        await a.call(a.network.state.strong_snapshot)
    await a.call(a.network.state.strong("plan").delete)
    for key in ("x", "y", "z", "x"):
        await put(a, key, b"late")
    await asyncio.sleep(1.0)
    before = await a.call(a.network.state.strong_status)
    mesh.kill("a", "b", "c")
    await c.start()
    await asyncio.sleep(SETTLE_S)
    status = await c.call(c.network.state.strong_status)
    planned = await c.call(c.network.recover_store, dry_run=True)
    assert (status.revision, status.keys) == (planned.revision, planned.keys) == (before.revision, before.keys)

    # The reports have applied nothing, so the replica can continue in its group.
    await b.start()
    await asyncio.sleep(SETTLE_S)
    await put(b, "last", b"write")
    mesh.kill("b")
    await asyncio.sleep(SETTLE_S)
    done = await c.call(c.network.recover_store)
    assert done.revision > before.revision
    assert done.keys == before.keys + 1


@patiently_directed
async def test_the_replica_with_the_most_recent_log_is_chosen(mesh: DirectedMesh) -> None:
    *_, d, e = await servers(mesh, "abcde")
    mesh.cut("d")
    await put(e, "late", b"yes")
    await asyncio.sleep(0.5)
    mesh.cut("d", "e")
    mesh.heal()
    mesh.kill("a", "b", "c")
    await asyncio.sleep(SETTLE_S)
    done = await d.call(d.network.recover_store)
    assert (done.source, done.survivors) == ("e", ("d", "e"))
    assert await get(d, "late") == b"yes"


@pytest.mark.parametrize("lost", ["", "a"])
@patiently_directed
async def test_recovery_is_refused_while_a_majority_is_reachable(mesh: DirectedMesh, lost: str) -> None:
    *_, c = await servers(mesh, "abc")
    if lost:
        mesh.kill(lost)
    with pytest.raises(zmesh.UsageError, match=r"majority of (its|the) voters is reachable"):
        await c.call(c.network.recover_store)


@patiently_directed
async def test_without_a_replica_recovery_advises_a_restore(mesh: DirectedMesh) -> None:
    await servers(mesh, "a")
    client = await mesh.node("client", client=True)
    mesh.kill("a")
    await asyncio.sleep(SETTLE_S)
    with pytest.raises(zmesh.UsageError, match="zmesh state restore"):
        await client.call(client.network.recover_store)


@pytest.mark.sweep
@pytest.mark.parametrize("returns_by", ["restart", "healed partition"])
@patiently_directed
async def test_old_voters_that_return_join_the_recovered_store(mesh: DirectedMesh, returns_by: str) -> None:
    a, b, c = await servers(mesh, "abc")
    mesh.cut("c")
    await asyncio.sleep(3.0)
    for _ in range(20):
        await put(a, "plan", b"only the lost voters have this")
    lost_revision = await revision(a)
    if returns_by == "restart":
        mesh.kill("a", "b")
    await asyncio.sleep(SETTLE_S)
    await c.call(c.network.recover_store)
    await put(c, "plan", b"recovered")
    assert await revision(c) > lost_revision
    if returns_by == "restart":
        await asyncio.gather(a.start(), b.start())
    mesh.heal()
    await asyncio.sleep(3 * SETTLE_S)
    assert [await get(node, "plan") for node in (a, b, c)] == [b"recovered"] * 3
    assert await voters(a) == ["a", "b", "c"]
    assert not [each for node in (a, b, c) for each in node.network.problems()]
    assert not [each for node in (a, b, c) for each in node.incidents(IncidentKind.STRONG_STORE_DIFFERS)]
    mesh.kill("c")
    await asyncio.sleep(3.0)
    assert await get(a, "plan") == b"recovered"


@patiently_directed
async def test_a_machine_whose_replica_ran_in_another_node_joins_the_recovered_store(mesh: DirectedMesh) -> None:
    _, _, c = await servers(mesh, "abc")
    await mesh.node("a/store", voter=True)
    await mesh.node("b/store", voter=True)
    await asyncio.sleep(3.0)
    mesh.cut("c")
    await asyncio.sleep(SETTLE_S)
    await c.call(c.network.recover_store)
    mesh.heal()
    await asyncio.sleep(3 * SETTLE_S)
    assert [name.partition("/")[0] for name in await voters(c)] == ["a", "b", "c"]


@patiently_directed
async def test_recovery_waits_for_a_replica_that_is_being_taken_over(mesh: DirectedMesh) -> None:
    a, _, c = await servers(mesh, "abc")
    heir = await mesh.node("a/2", voter=True, preset="patient")
    mesh.kill("b")
    await asyncio.sleep(3.0)
    heir.host.pause()
    a.host.kill()
    recovering = c.call(c.network.recover_store)
    await asyncio.sleep(3.5)
    heir.host.resume()
    with pytest.raises(zmesh.UsageError, match=r"majority of (its|the) voters is reachable"):
        await recovering


@patiently_directed
async def test_a_job_that_was_queued_runs_after_the_recovery(mesh: DirectedMesh) -> None:
    @zmesh.function(durable=True)
    async def double(number: int) -> int:
        await asyncio.sleep(5.0)
        return 2 * number

    *_, c = await servers(mesh, "abc")
    await c.call(c.network.serve, double)
    job = await c.call(c.network.remote(double).spawn, 21)
    await asyncio.sleep(1.0)
    mesh.kill("a", "b")
    await asyncio.sleep(4 * SETTLE_S)
    await c.call(c.network.recover_store)
    assert await c.call(job.result, timeout_s=120) == 42
    later = await c.call(c.network.remote(double).spawn, 4)
    assert await c.call(later.result, timeout_s=120) == 8


@patiently_directed
async def test_recovery_needs_the_right_to_administer(mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    a, *_ = await servers(mesh, "abc")
    guest = await mesh.node("guest", voter=False)
    policy = (
        b'[servers]\nnodes = ["a", "b", "c"]\nmay.do = "everything"\n[guests]\nnodes = ["guest"]\nmay.read = ["*"]\n'
    )
    await a.call(a.network.apply_policy, policy)
    mesh.kill("b", "c")
    await asyncio.sleep(SETTLE_S)
    with pytest.raises(zmesh.Refused, match="administer"):
        await guest.call(guest.network.recover_store)
    monkeypatch.setattr(AccessControl, "check", lambda *_: None)  # the replica's node must not rely on the caller's
    with pytest.raises(zmesh.NetworkError, match="a has refused the recovery"):
        await guest.call(guest.network.recover_store)


@pytest.mark.parametrize("claim", ["a later log", "the lost replicas"])
@patiently_directed
async def test_recovery_ignores_a_node_that_may_not_hold_the_store(
    mesh: DirectedMesh, monkeypatch: pytest.MonkeyPatch, claim: str
) -> None:
    a, *_ = await servers(mesh, "abc")
    guest = await mesh.node("guest", voter=False)
    await a.call(a.network.apply_policy, b'[servers]\nnodes = ["a", "b", "c"]\nmay.do = "everything"\n')
    mesh.kill("b", "c")
    await asyncio.sleep(SETTLE_S)
    names = ("guest",) if claim == "a later log" else ("b", "c")
    change = OwnRecord.change
    lifecycles = StateHost.lifecycles.fget
    state = await a.call(node_of(a.network).state_host.lifecycles["a"].describe)
    claimed = {
        name: SimpleNamespace(describe=partial(replace, state, name=name, last_index=state.last_index + 1))
        for name in names
    }

    def change_falsely(own: OwnRecord, **changes: Any) -> None:
        false = {"strong": StrongPart.MEMBER, "replicas": names} if own.current.node_id == "guest" else {}
        change(own, **(changes | false))

    def list_falsely(host: StateHost) -> dict[str, Any]:
        return claimed if host is node_of(guest.network).state_host else lifecycles(host)

    monkeypatch.setattr(OwnRecord, "change", change_falsely)
    monkeypatch.setattr(StateHost, "lifecycles", property(list_falsely))
    await guest.agent(7)  # this changes its record
    await asyncio.sleep(1.0)
    done = await a.call(a.network.recover_store)
    assert (done.source, done.survivors, done.lost_voters) == ("a", ("a",), ("b", "c"))
    assert await get(a, "plan") == b"go"


async def restore_as_new_store(node: DirectedNode) -> None:
    """Make a node the only voter of an unrelated group, as ``zmesh state restore --strong`` does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica_lifecycle, "recovered_id", lambda *_: b"restored, 16 B..")
        (lifecycle,) = node_of(node.network).state_host.lifecycles.values()
        await node.call(lifecycle.recover, 0)


@patiently_directed
async def test_a_replica_of_an_earlier_recovery_does_not_hide_a_restored_store(mesh: DirectedMesh) -> None:
    a, b, c = await servers(mesh, "abc")
    mesh.kill("a", "b")
    await asyncio.sleep(SETTLE_S)
    await c.call(c.network.recover_store)
    await asyncio.gather(a.start(), b.start())
    await asyncio.sleep(3 * SETTLE_S)
    assert await voters(a) == ["a", "b", "c"]
    mesh.kill("b", "c")
    await restore_as_new_store(a)
    await put(a, "plan", b"restored")
    await c.start()
    client = await mesh.node("client", client=True)
    await asyncio.sleep(SETTLE_S)
    assert await get(client, "plan") == b"restored"
    with pytest.raises(zmesh.UsageError, match="the Raft store works"):
        await client.call(client.network.recover_store)
    with pytest.raises(zmesh.UsageError, match="the Raft store works"):
        await c.call(c.network.recover_store)


def test_a_later_recovery_supersedes_an_earlier_one_even_with_a_clock_that_is_behind() -> None:
    original = bytes(range(16))
    first = recovered_id(original, 2000)
    second = recovered_id(first, 1000)
    assert supersedes(first, original)
    assert supersedes(second, first)
    assert not supersedes(original, first)
    assert not supersedes(first, bytes(16)), "another store"


def test_a_second_recovery_from_an_old_replica_repeats_no_fencing_token() -> None:
    old = KeyValueStore().freeze()
    now_ms = 1_800_000_000_000
    assert with_counters_advanced(old, now_ms + 1000).revision > with_counters_advanced(old, now_ms).revision + 999_999


def test_recovery_refuses_to_choose_between_unrelated_stores() -> None:
    original = bytes(range(16))
    replicas = [("b", original), ("a", recovered_id(original, 2000))]
    check_one_store(replicas)
    with pytest.raises(zmesh.UsageError, match=r"different Raft stores \(one on a, b; one on c\)"):
        check_one_store([*replicas, ("c", bytes(16))])
