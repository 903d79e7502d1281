"""The cases for the registry. Their agents stay, so they must come last."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import zmesh
from harness.operations.case import SMALL, Case, Setup
from harness.operations.messages import nats_mirror
from harness.operations.topics import nats_subscribe_and_close

if TYPE_CHECKING:
    from harness.operations.side import Side

CROWD: Final = 5000
FIRST_ID: Final = 1000


def _crowd(size: int) -> Setup:
    def register(side: Side, number: int) -> Any:
        return side.mesh.register_agent(FIRST_ID + number, ["crowd", f"kind{number}"], lambda message: message.payload)

    return lambda side: side.fill(f"agents{size}", size, partial(register, side))


async def _register_and_close(side: Side) -> None:
    agent = await side.mesh.register_agent(capabilities=["brief"], handler=side.count)
    await agent.close()


async def _register_slowly(side: Side) -> None:
    """Let each change reach the other nodes by itself, as when agents come and go with user sessions."""
    agent = await side.mesh.register_agent(capabilities=["brief"], handler=side.count)
    await asyncio.sleep(0.05)
    await agent.close()
    await asyncio.sleep(0.05)


def cases() -> Iterator[Case]:
    crowd = _crowd(CROWD)
    for size, setup in ((0, None), (CROWD, crowd)):
        case = partial(Case, setup=setup)
        yield case(f"agents/idle-second/{size}", 2, pause_s=1, node=lambda _side: object)
        yield case(
            f"agents/register/{size}",
            100,
            node=lambda side: partial(_register_and_close, side),
            nats=lambda side: partial(nats_subscribe_and_close, side),
        )
        yield case(f"agents/register-slowly/{size}", 10, node=lambda side: partial(_register_slowly, side))
    case = partial(Case, setup=crowd)
    yield case(f"agents/by-id/{CROWD}", 500, python=lambda side: partial(side.mesh.registry.agent, FIRST_ID + 7))
    yield case(
        f"agents/find-one/{CROWD}",
        100,
        python=lambda side: partial(side.mesh.registry.agents, "kind7"),
        http=lambda side: partial(side.gateway.http, "GET", "agents?capability=kind7"),
    )
    yield case(
        f"agents/list/{CROWD}",
        3,
        python=lambda side: side.mesh.registry.agents,
        http=lambda side: partial(side.gateway.http, "GET", "agents"),
    )
    yield case(
        f"agents/request/{CROWD}",
        300,
        nats_setup=nats_mirror,
        node=lambda side: partial(side.agent.request, zmesh.Capability("crowd"), SMALL),
        nats=lambda side: partial(side.nats.request, "mirror", SMALL, timeout=30),
    )
