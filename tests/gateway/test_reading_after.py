"""A gateway's client reads what a client of another node's gateway had written before it sent something."""

import asyncio
from functools import partial
from itertools import product

import zmesh
from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import at_desk

# In a mesh of this size, some nodes get a write only through a replica, so a message overtakes it.
ROBOTS = [f"robot{number}" for number in range(6)]


async def robot(desk):
    """Copy the route to the robot's own key for each message, request, event and job."""
    name = desk.network.node_id
    token = desk.token(name)

    async def copy_route() -> None:
        _, route = await desk.call("GET", "/v1/state/route", token)
        await desk.call("PUT", f"/v1/state/{name}", token, route)

    await desk.network.serve(zmesh.function(copy_route, name=f"job_{name}", durable=True))
    client = await Client(desk).begin(token=token, capabilities=[name])
    await client.ask("join", group=name)
    while True:
        received = await client.next()
        if received["op"] in ("message", "published"):
            await copy_route()
        if received["op"] == "message":
            await client.send(op="answer" if received["kind"] == "request" else "done", id=received["id"])


@partial(at_desk, nodes=ROBOTS, elsewhere=robot)
async def test_a_client_reads_what_was_written_before_a_message_event_request_reply_or_job(desk):
    token = desk.token()
    await asyncio.sleep(8)
    client = await Client(desk).begin(token=token)
    for number, (contact, name) in enumerate(product(["send", "publish", "request", "job"], ROBOTS * 2)):
        route = f"route {number}"
        await client.ask("put", key="route", text=route)
        if contact == "job":
            await desk.call("POST", f"/v1/jobs/job_{name}?id=job{number}", token, b"{}")
            await desk.call("GET", f"/v1/jobs/job_{name}/job{number}/result", token)
        elif contact == "request":
            await client.ask("request", to=name)
        elif contact == "send":
            await client.ask("send", to=name)
        else:
            await client.ask("publish", group=name)
        if contact in ("send", "publish"):
            # No reply follows the robot's copy, which is therefore not visible at once.
            await asyncio.sleep(1)
        assert (await client.ask("get", key=name)).get("text") == route, contact
