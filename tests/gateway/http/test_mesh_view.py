"""What the dashboard receives: the mesh as it is, once per second, and who leads and holds what."""

from __future__ import annotations

import asyncio
import base64
from contextlib import aclosing
from pathlib import Path

import jsonschema

from tests.gateway.http.test_rest import described, events
from tests.gateway.support.gateways import gateway, new_token
from tests.gateway.support.office import double, plain
from tests.support.real_meshes import Mesh, in_loop, node_of, until
from zmesh.gateway.server import ServerSettings, serving
from zmesh.gateway.services.mesh_view import MeshSampler
from zmesh.messaging.protocol.control_codec import HistoryReport


@in_loop
async def test_rates_and_queues_of_all_nodes_are_reported(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a, b = await mesh.pair()
        busy = asyncio.Event()

        async def handler(_: object) -> None:
            await busy.wait()

        await b.register_agent(9, ["work"], handler)
        seven = await a.register_agent(7)
        await a.registry.wait_for_agent(9)
        for _ in range(5):
            await seven.send(9, b"work")
        views = MeshSampler(a).views()
        async for view in views:
            (agent,) = [each for each in view.agents if each.info.agent_id == 9]
            node = next(each for each in view.nodes if each.info.node_id == "b")
            if node.rates is not None:
                break
        assert (agent.waiting, node.rates.waiting, len(view.nodes)) == (5, 5, 2)
        assert view.status.is_whole
        assert {way[:2] for way in view.traffic} == {("a", "b"), ("b", "a")}  # the requests of the sampler
        busy.set()
        await views.aclose()


@in_loop
async def test_one_sample_is_enough_for_all_who_watch(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        sampler = MeshSampler(await mesh.node("a"))
        one, other = sampler.views(), sampler.views()
        first, second = await asyncio.gather(anext(one), anext(other))
        assert first is second
        await one.aclose()
        await other.aclose()


@in_loop
async def test_views_come_as_events_that_the_description_knows(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (_, client):
        description = await described(client)
        content = description["paths"]["/v1/live"]["get"]["responses"]["200"]["content"]["text/event-stream"]
        async with client.get("/v1/live") as answer:
            name, view = await anext(events(answer))
        assert (name, view["node_id"], view["nodes"][0]["rates"]) == ("mesh", "desk", None)
        jsonschema.validate(view, {**content["x-events"]["mesh"], "components": description["components"]})


@in_loop
async def test_who_leads_and_who_holds_a_lock_is_reported(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        async with client.get("/v1/leaders") as answer:
            assert (await answer.json())["holders"] == []  # and asking has not begun a Raft store
        coordinator = network.coordinator
        async with (
            coordinator.lock("printer"),
            coordinator.leader("trainers").lead(b"me"),
            client.get("/v1/leaders") as answer,
        ):
            found = await answer.json()
        assert 0 < found["usage"]["used_bytes"] < found["usage"]["limit_bytes"]
        assert (found["strong"]["leader"], found["holders"][0]["node_id"]) == ("desk", "desk")
        assert [(each["kind"], each["name"], base64.b64decode(each["value"])) for each in found["holders"]] == [
            ("lock", "printer", b""),
            ("leader", "trainers", b"me"),
        ]


@in_loop
async def test_a_token_sees_the_history_of_its_functions_and_an_operator_that_of_jobs(tmp_path: Path) -> None:
    async with gateway(tmp_path) as (network, client):
        await network.serve(plain)
        await network.serve(double)
        await (await network.remote(double).spawn(1)).result()
        guest = {"Authorization": f"Bearer {new_token(network, 'guest', may=['ask double'])}"}

        async def series(query: str = "", headers: dict[str, str] | None = None) -> list[str]:
            async with client.get(f"/v1/function-history{query}", headers=headers) as answer:
                return [f"{each['function']} {each['kind']}" for each in await answer.json()]

        assert await series() == ["double calls", "double jobs", "plain calls"]
        assert await series("?function=plain") == ["plain calls"]
        assert await series(headers=guest) == ["double calls"]
        assert await series("?function=plain", guest) == []
        async with client.get("/v1/live", headers=guest) as answer:
            _, view = await anext(events(answer))
        assert view["functions"] == {"double": ["desk"]}


@in_loop
async def test_a_gateway_collects_the_history_before_anybody_reads_it(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a, b = await mesh.pair()
        await b.serve(plain)
        await a.remote(plain)()
        async with serving(a, ServerSettings()):
            pending = node_of(a).rpc.pending
            await until(lambda: any(each.context.reply_type is HistoryReport for each in pending), "the poll")
            await a.activity("b")  # its reply follows the first report
            await b.leave_network()
            (history,) = await a.function_history()
        assert sum(history.finished) == 1


@in_loop
async def test_an_admitted_machine_is_offline_while_it_runs_no_node(tmp_path: Path) -> None:
    async def snapshot():
        async with aclosing(MeshSampler(desk).views()) as views:
            return await anext(views)

    async with Mesh(tmp_path / "desk") as mesh, Mesh(tmp_path / "lamp") as other:
        desk = await mesh.node("desk")
        lamp = await other.node("lamp", join=desk.invite())
        await until(lambda: len(desk.registry.nodes()) == 2, "lamp has joined")
        assert (await snapshot()).offline_machines == []

        await lamp.leave_network()
        await until(lambda: all(node.has_left or node.is_self for node in desk.registry.nodes()), "lamp has left")
        view = await snapshot()
        assert view.offline_machines == ["lamp"]
        assert view.without_details().offline_machines == ["(name withheld)"]

        await desk.forget("lamp")
        assert (await snapshot()).offline_machines == []
