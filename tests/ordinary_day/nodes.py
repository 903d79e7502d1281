"""The nodes of one machine, which start on first use."""

import asyncio
from contextlib import AsyncExitStack

import zmq

import zmesh
from tests.ordinary_day.harness import SENDER_HOST, SILENCE_S, Condition
from zmesh.base.model import now_ms
from zmesh.gateway.server import ServerSettings, serving
from zmesh.gateway.zeromq.server import serving_zeromq
from zmesh.node.clients.server import accepting_clients
from zmesh.security.tokens import Tokens

_starts = {}
_never_closed = AsyncExitStack()


def mesh_of(end):
    """The cases share one mesh, except that broadcasts would reach the agents of the other cases."""
    if end.case.fails_fast and end.condition is Condition.OUTAGE:
        return "patient"
    return f"mesh{end.port}" if "broadcast" in end.name else "shared"


async def node_of(end):
    mesh = mesh_of(end)
    if mesh not in _starts:
        _starts[mesh] = asyncio.create_task(_start_node(end, mesh))
    return await _starts[mesh]


async def client_of(end):
    """A client that is attached to the node."""
    network = await node_of(end)
    config = zmesh.NetworkConfig(home=network.config.home, request_timeout_s=SILENCE_S)
    return await _never_closed.enter_async_context(zmesh.AsyncClient(config))


async def remote_gateway(end):
    """The addresses and credentials of the frontends on the other machine."""
    other = "receiver" if end.host == SENDER_HOST else "sender"
    return await end.board.wait_for(f"gateway of {mesh_of(end)} {other}")


async def _start_node(end, mesh):
    side = "sender" if end.host == SENDER_HOST else "receiver"
    join = None if side == "sender" else await end.board.wait_for(f"invitation to {mesh}")
    home = end.board.directory / mesh / side
    listen = f"tcp://{end.host}:{end.port}"
    preset = "patient" if mesh == "patient" else "lan"
    config = zmesh.NetworkConfig(
        home=home, node_id=side, listen=listen, mdns=False, join=join, preset=preset, request_timeout_s=SILENCE_S
    )
    enter = _never_closed.enter_async_context
    network = await enter(zmesh.AgentNetwork(config))
    await enter(accepting_clients(network))
    if join is None:
        end.board.post(f"invitation to {mesh}", network.invite())
    if mesh == "shared" or "ZeroMQ" in end.name:
        end.board.post(f"gateway of {mesh} {side}", await _start_frontends(network, end.host))
    return network


async def _start_frontends(network, host):
    enter = _never_closed.enter_async_context
    tokens = Tokens(network.config.home / network.info().mesh)
    public_key, secret_key = zmq.curve_keypair()
    tokens.register_key(public_key.decode(), None, now_ms(), valid_s=3600)
    return {
        "url": await enter(serving(network, ServerSettings(host=host))),
        "token": tokens.make(None, now_ms(), valid_s=3600)[0],
        "endpoint": await enter(serving_zeromq(network, host, 0)),
        "keys": [key.hex() for key in (tokens.server_keys()[0], public_key, secret_key)],
    }
