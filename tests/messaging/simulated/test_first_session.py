"""A peer may replace its session before it has heard of this node's. That is no restart of the peer."""

import asyncio

import pytest

from tests.support.directed import directed
from tests.support.real_meshes import node_of
from zmesh import PeerLost

SERVER = 1
CALLER = 2


async def request_across_a_new_session(mesh, *, was_acknowledged):
    """Let desk replace its session while the request of a restarted lamp is on its way. Returns the reply's future."""
    desk = await mesh.node("desk", preset="patient")
    lamp = await mesh.node("lamp", preset="patient", client=True)
    server = await desk.agent(SERVER, handler=lambda _message: b"pong")
    await lamp.call(lamp.network.registry.wait_for_agent, SERVER)
    await lamp.call((await lamp.agent()).request, SERVER, b"ping")
    await lamp.start()
    heard = []
    caller = await lamp.agent(CALLER, handler=heard.append)
    await asyncio.sleep(1.0)
    if was_acknowledged:
        await lamp.call(caller.request, SERVER, b"ping")

    links = node_of(desk.network).plane.links
    end_session = links.forget_sessions if was_acknowledged else links.close
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(links, "receive_frame", lambda *_frame: False)
        await desk.call(server.send, CALLER, b"old session")
        await mesh.until(lambda: len(heard) == 1, 1.0)
        reply = lamp.call(caller.request, SERVER, b"ping")
        await desk.call(end_session, "lamp", "node lamp has restarted")
        await desk.call(server.send, CALLER, b"new session")
        await mesh.until(lambda: len(heard) == 2, 1.0)
    return reply


@directed
async def test_first_request_survives_a_new_session_of_the_same_process(mesh):
    reply = await request_across_a_new_session(mesh, was_acknowledged=False)
    assert (await reply).payload == b"pong"


@directed
async def test_request_fails_at_once_if_the_peer_has_forgotten_earlier_records(mesh):
    reply = await request_across_a_new_session(mesh, was_acknowledged=True)
    assert isinstance(reply.exception(), PeerLost)


@directed
async def test_first_request_does_not_reach_the_next_process(mesh, monkeypatch):
    desk = await mesh.node("desk", preset="patient")
    lamp = await mesh.node("lamp", preset="patient", client=True)
    heard = []
    server = await desk.agent(SERVER, handler=heard.append)
    caller = await lamp.agent(CALLER, handler=heard.append)
    await asyncio.sleep(1.0)
    monkeypatch.setattr(node_of(desk.network).plane.links, "receive_frame", lambda *_frame: False)
    await desk.call(server.send, CALLER, b"old process")
    await mesh.until(lambda: len(heard) == 1, 1.0)
    reply = lamp.call(caller.request, SERVER, b"ping")
    await asyncio.sleep(0.1)

    # Only a frame tells lamp of the restart, and the new process has had none of lamp's before it.
    links = node_of(lamp.network).plane.links
    monkeypatch.setattr(links, "set_peer", lambda *_peer, **_options: None)
    await lamp.call(links.get("desk").connection.set_address, None)
    await desk.start()
    server = await desk.agent(SERVER, handler=heard.append)
    await desk.call(server.send, CALLER, b"new process")
    await mesh.until(lambda: len(heard) == 2, 5.0)
    await asyncio.sleep(0.01)
    assert isinstance(reply.exception(), PeerLost)
