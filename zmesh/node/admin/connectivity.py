"""Asks members of other machines to dial this node, for ``zmesh doctor`` (docs/guides/networking.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.base.records import NodeRecord
from zmesh.node.environment import ControlPlaneApi

# At most this many machines are asked to dial.
MAX_ASKED: Final = 3


@exported_from("zmesh")
class DialCheck(Struct, frozen=True, kw_only=True):
    """The result of ``AgentNetwork.check_dialling``."""

    reached_by: tuple[str, ...]
    """The members that connected directly to all four main ports of this node."""
    failures: dict[str, str]
    """For each member that could not connect, what it found at this node's addresses."""
    unanswered: tuple[str, ...]
    """The members that were asked, but did not try to connect in time."""


async def check_dialling(
    own: NodeRecord, members: Sequence[NodeRecord], control: ControlPlaneApi, timeout_s: float
) -> DialCheck:
    """Ask a few other machines to connect to this node, and report which of them succeed.

    One member per machine is asked. This node's relays are preferred, because they are probably outside its network.
    Next come members that need no relay themselves.
    """
    others = [record for record in members if record.machine != own.machine and not record.client]
    # A record's ``via`` lists the relays through which its node can be reached.
    relays = [via.relay for via in own.via]
    node_by_machine: dict[str, str] = {}
    others.sort(key=lambda record: (record.node_id not in relays, bool(record.via), record.node_id))
    for record in others:
        node_by_machine.setdefault(record.machine, record.node_id)
    asked = list(node_by_machine.values())[:MAX_ASKED]

    async def ask(node_id: str) -> str | None:
        """Return "" if the member connected, the reason if it failed, or None if it did not try in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await control.ask_to_dial(node_id)
        return None

    results = dict(zip(asked, await asyncio.gather(*map(ask, asked)), strict=True))
    return DialCheck(
        reached_by=tuple(name for name, failure in results.items() if failure == ""),
        failures={name: failure for name, failure in results.items() if failure},
        unanswered=tuple(name for name, failure in results.items() if failure is None),
    )
