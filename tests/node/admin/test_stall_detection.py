"""Work that stalls or fails is a problem of its node for as long as it lasts, and every node can ask for it."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import msgspec
import pytest

import zmesh
from tests.support.directed import DirectedMesh, directed
from tests.support.meshes import SimulatedMesh, simulated
from tests.support.real_meshes import agents, node_of, until
from zmesh import IncidentKind
from zmesh.base.incidents import Shortage
from zmesh.base.limits import INLINE_BYTES
from zmesh.testing.environment.data_plane import DataFrame, PublishedFrame, Subscribe
from zmesh.tools.commands.doctor import check_problems
from zmesh.tools.commands.findings import latest_incidents

pytestmark = pytest.mark.computes


def kinds(network: zmesh.AgentNetwork) -> list[tuple[str, str]]:
    return [(problem.kind, problem.source) for problem in network.problems()]


async def faults(network: zmesh.AgentNetwork) -> list[str]:
    """What the doctor says of the problems of all nodes."""
    return [f"{each.text} {each.advice}" for each in await check_problems(network) if each.is_well is False]


def swallow(mesh: SimulatedMesh, name: str, *types: type) -> list[type]:
    """Let no messages of these types reach a node, until the returned list is cleared. Heartbeats still do."""
    process, swallowed = mesh.simulation.world.host(name).process, list(types)
    receive = process.planes.receive
    process.planes.receive = lambda now, sender, message: type(message) in swallowed or receive(now, sender, message)
    return swallowed


async def ask(agent: zmesh.Agent, payloads: list[bytes], timeout_s: float = 1.0) -> None:
    requests = (agent.request(9, payload, timeout_s=timeout_s) for payload in payloads)
    await asyncio.gather(*requests, return_exceptions=True)


def picky(message: zmesh.AgentMessage) -> bytes:
    if message.payload == b"bad":
        raise ValueError("the secret is wrong")
    return b"fine"


# -- links -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "shortage", "kind"),
    [("a", Shortage.CPU, "overloaded"), ("b", Shortage.CPU, "overloaded"), ("b", Shortage.FILES, "no_more_files")],
)
@simulated
async def test_a_shortage_at_either_end_explains_a_stalled_link_while_it_lasts(mesh, name, shortage, kind) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=picky)
    record = node_of({"a": a, "b": b}[name]).own_record
    record.change(shortage=int(shortage))
    swallow(mesh, "b", DataFrame)
    await seven.send(9, b"hello")
    await until(lambda: kinds(a), "a has noticed", 15.0)
    assert kinds(a) == [(kind, "b")]
    assert [incident.kind for incident in a.past_incidents()] == [kind]
    found = await faults(a)
    assert len(found) == 2
    assert not [text for text in found if "probably because" not in text or "firewall" in text]
    record.change(shortage=0)
    await until(lambda: kinds(a) == [("link_stalled", "b")], "the fault has outlasted the shortage", 5.0)
    record.change(shortage=int(shortage))
    await asyncio.sleep(3)
    assert kinds(a) == [("link_stalled", "b")]


@pytest.mark.sweep
@pytest.mark.parametrize("deaf", ["b", "a"])
@simulated
async def test_a_link_without_acknowledgements_is_a_problem_until_they_come(mesh: SimulatedMesh, deaf: str) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=picky)
    swallowed = swallow(mesh, deaf, DataFrame)
    await seven.send(9, b"hello")
    await until(lambda: ("link_stalled", "b") in kinds(a), "a has noticed", 15.0)
    assert "MTU" in a.problems()[0].reason
    assert [
        text
        for text in await faults(a)
        if text.startswith("b sends heartbeats, but does not respond to status requests")
    ]
    swallowed.clear()
    await until(lambda: not a.problems(), "it is over", 25.0)
    assert latest_incidents(a.past_incidents()) == []


@pytest.mark.slow
@simulated
async def test_a_link_that_is_given_up_is_no_better_for_that(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=picky)
    swallowed = swallow(mesh, "b", DataFrame)
    await seven.send(9, b"hello")
    await until(a.problems, "a has noticed", 15.0)
    node_of(a).plane.links.close("b", "it is given up")
    await asyncio.sleep(3)
    assert ("link_stalled", "b") in kinds(a)
    swallowed.clear()
    await until(lambda: not a.problems(), "it is over", 25.0)


@pytest.mark.slow
@simulated
async def test_a_node_that_is_cut_off_has_no_stalled_link(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=picky)
    mesh.simulation.cut("b")
    await seven.send(9, b"hello")
    await asyncio.sleep(15)
    assert [each for each in a.past_incidents() if each.kind.endswith("stalled")] == []


@simulated
async def test_subscriptions_that_never_arrive_are_a_problem(mesh: SimulatedMesh) -> None:
    await mesh.node("a")
    swallow(mesh, "a", Subscribe)
    b = await mesh.node("b")
    await until(lambda: ("groups_stalled", "a") in kinds(b), "b has noticed", 15.0)


@pytest.mark.slow
@simulated
async def test_no_port_is_blamed_for_the_groups_of_a_node_that_is_silent(mesh: SimulatedMesh) -> None:
    await mesh.node("a")
    swallow(mesh, "a", Subscribe)
    b = await mesh.node("b")
    await until(lambda: len(b.registry.nodes()) == 2, "b knows a")
    await asyncio.sleep(6)
    mesh.simulation.pause("a")
    await asyncio.sleep(8)
    assert [node.status for node in b.registry.nodes() if not node.is_self] == [zmesh.NodeStatus.INACTIVE]
    assert [each for each in b.past_incidents() if each.kind == "groups_stalled"] == []


@simulated
async def test_large_messages_to_a_group_that_never_arrive_are_a_problem(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    seven, nine = await agents(a, b, b_handler=picky)
    await nine.join_group("news")
    planes = mesh.simulation.world.host("b").process.planes
    receive = planes.receive

    def by_narrow_line(now: float, sender: str, message: object) -> object:
        parts = message.parts if isinstance(message, DataFrame) else ()
        size = len(message.data) if isinstance(message, PublishedFrame) else sum(map(len, parts))
        return size > 4000 or receive(now, sender, message)

    planes.receive = by_narrow_line
    for _ in range(30):
        await seven.publish("news", bytes(5000))
        await asyncio.sleep(1)
    assert ("groups_stalled", "a") in kinds(b)
    planes.receive = receive
    await until(lambda: not b.problems(), "it is over", 25.0)


# -- the event loop ----------------------------------------------------------------------------------------------------


@simulated
async def test_a_loop_that_is_often_blocked_is_a_problem_and_one_pause_is_none(mesh: SimulatedMesh) -> None:
    a, started = await mesh.node("a"), []

    async def remember(network: zmesh.AgentNetwork) -> None:
        started.append(network)

    host = mesh.program("b", remember)
    await until(lambda: started, "b has joined")
    host.pause_for(7.0)
    await asyncio.sleep(9.0)
    assert ("blocked", "b") not in kinds(started[0])
    for _ in range(16):
        host.pause_for(0.5)
        await asyncio.sleep(0.7)
    assert [text for text in await faults(a) if text.startswith("b, since") and "event loop was blocked" in text]


@pytest.mark.parametrize("runs_replica", [False, True])
@directed
async def test_a_blocked_program_is_warned_if_it_runs_the_raft_replica(mesh: DirectedMesh, runs_replica: bool) -> None:
    program = await mesh.node("desk")
    await program.call(program.network.state.strong("plan").put, b"go")
    if not runs_replica:
        await mesh.node("desk/2", voter=True)  # the remedy
    await asyncio.sleep(5.0)
    for _ in range(24):
        program.host.pause_for(0.5)
        await asyncio.sleep(0.7)
    (reason,) = program.incidents("blocked")
    assert ("Raft replica" in reason and "run a plain 'zmesh-node'" in reason) == runs_replica


# -- agents ------------------------------------------------------------------------------------------------------------


@simulated
async def test_an_agent_that_fails_a_fifth_of_its_requests_is_a_problem_until_it_recovers(mesh: SimulatedMesh) -> None:
    from zmesh.gateway.services.mesh_view import MeshSampler

    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=picky)
    await ask(seven, [b"bad", *[b"good"] * 4] * 4)
    await until(b.problems, "b has noticed", 2.0)
    (fault,) = await faults(a)
    assert "agent 9 failed on 4 of its last 20 messages" in fault
    assert fault.endswith("ValueError: the secret is wrong")
    assert "secret" not in b.problems()[0].reason  # which goes into the audit log

    views = MeshSampler(a).views()
    view = await anext(views)
    await views.aclose()
    (agent,) = [each for each in view.agents if each.is_failing]
    assert (agent.failures, [text for _, text in agent.errors]) == (4, ["ValueError: the secret is wrong"])
    assert b"secret" not in msgspec.json.encode(view.without_details())

    await asyncio.sleep(1)
    await ask(seven, [b"good"] * 50)
    await until(lambda: not b.problems(), "it has recovered", 12.0)
    assert await faults(a) == []


@simulated
async def test_rare_failures_and_cancelled_requests_are_no_problem(mesh: SimulatedMesh) -> None:
    async def slow(message: zmesh.AgentMessage) -> bytes:
        await asyncio.sleep(0.5)
        return picky(message)

    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=slow)
    await ask(seven, [b"bad"] * 3 + [b"good"] * 50)
    with suppress(TimeoutError):
        await asyncio.wait_for(ask(seven, [b"good"] * 20), 0.1)
    await asyncio.sleep(2)
    assert (b.problems(), (await a.activity("b")).failures) == ([], {9: 3})


@pytest.mark.parametrize("agent", ["hangs", "reads nothing", "answers nothing"])
@simulated
async def test_requests_that_time_out_in_an_agent_count_once(mesh: SimulatedMesh, agent: str) -> None:
    async def hang(_: zmesh.AgentMessage) -> None:
        await asyncio.Event().wait()

    a = await mesh.node("a", handler_concurrency=2)
    seven, nine = await a.register_agent(7), await a.register_agent(9, handler=hang if agent == "hangs" else None)
    asking = asyncio.create_task(ask(seven, [b""] * 5))
    for _ in range(5 if agent == "answers nothing" else 0):
        await anext(nine)
    await asking
    await until(a.problems, "a has noticed", 2.0)
    assert (await a.activity("a")).failures == {9: 5}
    await nine.close()
    await until(lambda: not a.problems(), "the agent is gone", 2.0)


@simulated
async def test_a_handler_that_blocks_beyond_the_deadline_has_failed(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")
    clock = node_of(a).plane.runtime.clock

    took_s = []
    seven = await a.register_agent(7)
    await a.register_agent(9, handler=lambda message: took_s.append(len(message.payload)))
    # No simulated handler takes time, so the mailbox's clock is put forward.
    node_of(a).plane.mailboxes[9].runner.clock = lambda: clock() + sum(took_s)
    await ask(seven, [b""], timeout_s=0.01)
    await ask(seven, [b"late"])
    assert (await a.activity("a")).failures == {9: 1}


# -- asking for problems -----------------------------------------------------------------------------------------------


@simulated
async def test_only_who_may_administer_reads_the_texts(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    seven, _ = await agents(a, b, b_handler=picky)
    await ask(seven, [b"bad"] * 3)
    await until(b.problems, "b has noticed", 2.0)
    await a.apply_policy(b"[b]\nnodes = ['b']\nmay.do = 'everything'\n")
    told = await a.activity("b")
    (problem,) = told.problems
    assert (problem.kind, problem.at_ms, problem.source) == ("agent_failing", b.problems()[0].at_ms, "")
    assert (told.errors, "ValueError" in problem.reason) == ([], False)
    for source in ("agent 1", "agent 2"):
        node_of(b).plane.runtime.incidents.begin(IncidentKind.AGENT_FAILING, source=source, reason="it fails")
    (line,) = await faults(a)
    assert "3 times agent failing" in line


@simulated
async def test_many_problems_fit_into_one_record_and_hide_no_other_kind(mesh: SimulatedMesh) -> None:
    a, b = await mesh.pair()
    incidents = node_of(b).plane.runtime.incidents
    for number in range(150):
        incidents.begin(IncidentKind.WORK_FAILED, source=f"work {number}", reason="\udc80\N{SNOWMAN}" * 400)
    incidents.begin(IncidentKind.AUDIT_FAILED, source="b", reason="full")
    told = (await a.activity("b")).problems
    assert "audit_failed" in {problem.kind for problem in told}
    assert f"and {151 - len(told)} more:" in told[-1].reason
    assert len(msgspec.msgpack.encode([problem.reason for problem in told])) < INLINE_BYTES


@pytest.mark.parametrize("evidence", ["waits for a CPU", "overload"])
@directed
async def test_a_loop_that_lacks_cpu_time_is_not_blocked_and_is_not_polled(mesh: DirectedMesh, evidence: str) -> None:
    starved = await mesh.node("a")
    node = node_of(starved.network)
    waited_s = 0.0
    node.control.cpu_wait_s = lambda: waited_s  # the simulator has no scheduler
    if evidence == "overload":
        await starved.call(node.own_record.change, shortage=int(Shortage.CPU))
    await asyncio.sleep(5)
    firings = []
    node.plane.runtime.timers.on_fire.append(lambda now, _late_s: firings.append(now))
    for _ in range(40):
        starved.host.pause_for(0.5)
        waited_s += 0.5 if evidence == "waits for a CPU" else 0.0
        await asyncio.sleep(0.7)
    assert starved.incidents("blocked") == []
    assert len(firings) < 2 * 28
