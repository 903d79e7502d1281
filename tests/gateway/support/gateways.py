"""A gateway that listens on loopback, and whoever calls it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import uvicorn

from tests.support.real_meshes import Mesh
from zmesh import AgentNetwork
from zmesh.base.model import now_ms
from zmesh.gateway.limits import Limits
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security.tokens import Tokens


def new_token(network: AgentNetwork, name: str | None = None, **terms: Any) -> str:
    """A token of this machine, for an hour."""
    tokens = Tokens(network.config.home / network.config.mesh_name)
    return tokens.make(name, now_ms(), **{"valid_s": 3600.0, **terms})[0]


@asynccontextmanager
async def gateway(
    home: Path, limits: Limits | None = None, **settings: Any
) -> AsyncIterator[tuple[AgentNetwork, aiohttp.ClientSession]]:
    """A node named ``desk`` that serves HTTP, and a client with a token that may do everything."""
    async with Mesh(home) as mesh:
        network = await mesh.node("desk", **settings)
        async with (
            serving(network, ServerSettings(limits=limits or Limits())) as url,
            aiohttp.ClientSession(url, headers=shown(new_token(network))) as client,
        ):
            yield network, client


def shown(token: str) -> dict[str, str]:
    """The headers of whoever has this token."""
    return {"Authorization": f"Bearer {token}"}


@asynccontextmanager
async def served(application: Any) -> AsyncIterator[str]:
    """An application of somebody else, by uvicorn; its address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(application, log_config=None, lifespan="off"))
        task = asyncio.create_task(server.serve([listener]))
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            await task
