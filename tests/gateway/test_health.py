"""The dashboard, ``zmesh doctor`` and the metrics agree on what is healthy."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from functools import partial

import pytest
from msgspec import msgpack

import zmesh
from tests.gateway.support.gateways import gateway
from tests.gateway.test_metrics import samples
from tests.node.simulated.test_dead_letters_everywhere import with_letters
from tests.support.directed import directed
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh.base.process.tasks import MAX_QUERIED
from zmesh.gateway import metrics
from zmesh.gateway.scraped_health import ScrapedHealth
from zmesh.gateway.services.mesh_view import MeshSampler
from zmesh.messaging.protocol.control_codec import AskActivity, AskDeadLetters
from zmesh.messaging.routes.router import UNTRIED_S
from zmesh.node.files.dead_letters import DeadLettersPart, JournalResult
from zmesh.tools.commands import doctor

WORK = zmesh.Capability("work")


async def snapshot(network):
    async with aclosing(MeshSampler(network).views()) as views:
        return await anext(views)


async def scraped(network):
    return samples(metrics.exposition(network, "", await metrics.counted_jobs(network))[0])


async def findings_of(network):
    return [*doctor.check_members(network), *await doctor.check_jobs(network), *await doctor.check_problems(network)]


async def agreed_problems(node):
    """The kinds of problems, after checking that all three give the same verdict, with as many problems."""
    health = (await node.call(snapshot, node.network)).health
    found = await node.call(scraped, node.network)
    faults = [finding for finding in await node.call(findings_of, node.network) if finding.is_well is False]
    kinds = sorted(problem.kind for problem in health.problems)
    assert health.state == ("unhealthy" if kinds else "healthy"), health
    assert found[f"zmesh_health {health.state}"] == 1
    assert {name: count for name, count in found.items() if name.startswith("zmesh_mesh_problems")} == {
        f"zmesh_mesh_problems {kind}": kinds.count(kind) for kind in kinds
    }
    assert len(faults) == len(kinds)
    return kinds


class Worker:
    is_broken = True

    def __call__(self, _message):
        if self.is_broken:
            raise ValueError("as it is meant to")
        return b"done"


async def ask_for_work(node, agent, times):
    for _ in range(times):
        with suppress(zmesh.HandlerFailed):
            await node.call(agent.request, WORK)


@directed
async def test_dead_letters_are_unhealthy_until_they_are_purged_even_after_a_restart(mesh):
    a, b = await with_letters(mesh, [1, 2, 3])
    await b.start()
    await asyncio.sleep(3)
    assert await agreed_problems(a) == ["dead_letters"]
    assert (await a.call(scraped, a.network))["zmesh_dead_letters"] == 3
    await b.call(b.network.purge_dead_letters)
    assert await agreed_problems(a) == []


@pytest.mark.parametrize("is_repaired", [True, False])
@partial(directed, longest_s=400)
async def test_open_circuit_of_another_node_is_unhealthy_until_it_closes_or_is_long_untried(mesh, is_repaired):
    a, b, c = await mesh.node("a"), await mesh.node("b"), await mesh.node("c")
    worker = Worker()
    await c.agent(9, ["work"], worker)
    caller = await b.agent(7)
    await asyncio.sleep(1)
    await ask_for_work(b, caller, 5)
    await asyncio.sleep(2)
    assert await agreed_problems(a) == ["agent_failing", "circuit_open"]
    view = await a.call(snapshot, a.network)
    assert [agent.breaker for agent in view.agents if agent.info.agent_id == 9] == ["open"]

    if is_repaired:
        worker.is_broken = False
        await ask_for_work(b, caller, 1)
        assert await agreed_problems(a) == ["agent_failing"]
    else:
        await asyncio.sleep(UNTRIED_S - 10)
        assert [problem.kind for problem in b.network.problems()] == ["circuit_open"]
        await asyncio.sleep(20)
        assert await agreed_problems(a) == []


@partial(directed, longest_s=200)
async def test_node_is_a_problem_if_it_is_cut_off_but_not_if_it_has_left_or_is_in_maintenance(mesh):
    a, b, _ = await mesh.node("a"), await mesh.node("b"), await mesh.node("c")
    await b.call(b.network.set_maintenance, True)
    with mesh.partition("c"):
        await asyncio.sleep(90)
        assert await agreed_problems(a) == ["node_missing"]
    await asyncio.sleep(40)
    assert await agreed_problems(a) == []
    await b.leave()
    await asyncio.sleep(1)
    assert (await a.call(snapshot, a.network)).health.problems == []


@directed
async def test_node_that_does_not_answer_is_never_healthy(mesh):
    a, b = await mesh.node("a"), await mesh.node("b")
    node_of(b.network).plane.dispatcher.register_control(AskActivity, lambda *_: None)
    assert (await a.call(snapshot, a.network)).health.state == "unknown"
    assert (await a.call(scraped, a.network))["zmesh_mesh_problems no_response"] == 1
    assert [each.cause for each in await a.call(doctor.check_problems, a.network) if not each.is_well] == [
        "no response"
    ]


async def states_until(network, seen, is_done):
    """Keep a dashboard open, and add each snapshot's verdict to ``seen``."""
    async with aclosing(MeshSampler(network).views()) as views:
        async for view in views:
            seen.append(view.health.state)
            if is_done():
                return


@pytest.mark.parametrize("has_been_counted", [False, True])
@directed
async def test_script_that_ends_before_it_has_answered_leaves_the_mesh_healthy(mesh, has_been_counted):
    a = await mesh.node("a")
    seen = []
    watching = asyncio.ensure_future(a.call(states_until, a.network, seen, lambda: len(seen) > 20))
    await mesh.until(lambda: seen, 5)
    script = await mesh.node("a/script")
    if has_been_counted:
        await mesh.until(lambda: len(seen) > 6, 10)

    def refuse(reply_to, request):
        result = JournalResult("a/script", detail="the journal is closed")
        reply_to.append_control(DeadLettersPart(request.request_id, [msgpack.encode([result])], is_last=True))
        refusals.append(request)

    refusals = []
    node_of(script.network).plane.dispatcher.register_control(AskDeadLetters, refuse)
    await mesh.until(lambda: refusals, 10)
    await asyncio.sleep(0.5)
    await script.leave()
    await watching
    assert set(seen) == {"healthy"}


@directed
async def test_node_that_joins_and_never_answers_does_not_stay_healthy(mesh):
    a = await mesh.node("a")
    seen = []
    watching = asyncio.ensure_future(a.call(states_until, a.network, seen, lambda: seen[-1] != "healthy"))
    await mesh.until(lambda: seen, 5)
    b = await mesh.node("b")
    node_of(b.network).plane.dispatcher.register_control(AskDeadLetters, lambda *_: None)
    await asyncio.wait_for(watching, 12)
    assert seen[-1] == "unknown"


@zmesh.function(durable=True)
async def index(document: str) -> None: ...


@directed
async def test_doctor_names_the_cut_off_node_before_it_advises_to_start_a_worker(mesh):
    a, _, vault = await mesh.node("a"), await mesh.node("b"), await mesh.node("vault", voter=False)
    await a.call(a.network.state.strong("founding").put, b"")
    await vault.call(vault.network.serve, index)
    with mesh.partition("vault"):
        await asyncio.sleep(5)
        await a.call(a.network.remote(index).spawn, "report")
        await asyncio.sleep(40)
        (finding,) = await a.call(doctor.check_jobs, a.network)
        assert await agreed_problems(a) == ["jobs_waiting", "node_missing"]
    assert finding.advice.startswith(
        "first check what cannot be reached, because the work may be waiting for it: vault"
    )


@pytest.mark.slow
@directed
async def test_nodes_of_a_large_mesh_take_turns_in_the_scrapes(mesh):
    nodes = [await mesh.node(f"node-{number}") for number in range(MAX_QUERIED + 4)]
    hub = nodes[0]
    await asyncio.sleep(3)
    health = ScrapedHealth()
    await hub.call(health.refresh, hub.network)
    assert len(health.assess(hub.network, []).unchecked) == 3
    await hub.call(health.refresh, hub.network)
    assert health.assess(hub.network, []).state == "healthy"


@in_loop
async def test_offline_machine_is_no_problem_but_leaves_the_health_unknown(tmp_path):
    async with Mesh(tmp_path / "desk") as mesh, Mesh(tmp_path / "lamp") as other:
        desk = await mesh.node("desk")
        lamp = await other.node("lamp", join=desk.invite())
        await until(lambda: len(desk.registry.nodes()) == 2, "lamp has joined")
        await lamp.leave_network()
        await until(lambda: all(node.has_left or node.is_self for node in desk.registry.nodes()), "lamp has left")

        view = await snapshot(desk)
        assert view.health.state == "unknown"
        assert "lamp" not in str(view.without_details().health)
        assert (await scraped(desk))["zmesh_health unknown"] == 1
        findings = await doctor.check_problems(desk)
        assert [each.text for each in findings if each.is_well is None] == ["offline, and not checked: lamp"]


@in_loop
async def test_unhealthy_mesh_stays_ready_for_load_balancers(tmp_path):
    async with gateway(tmp_path, durable_attempts=1) as (network, client):
        agent = await network.register_agent(9, handler=Worker())
        with pytest.raises(zmesh.NetworkError):
            await (await agent.send(9, b"", durable=True)).handled(PATIENCE_S)
        async with asyncio.timeout(PATIENCE_S):
            found = await scraped(network)
            while not found["zmesh_health unhealthy"]:  # On a busy machine, the count can time out.
                found = await scraped(network)
        async with client.get("/health") as answer:
            assert answer.status == 200
