"""Asks members of other machines to dial this node, for ``zmesh doctor`` (docs/laptops.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.incidents import Incident, IncidentKind
from zmesh.base.public import exported_from
from zmesh.base.records import NodeRecord, RelayPart
from zmesh.errors import KeystoreError
from zmesh.node.environment import ControlPlaneApi
from zmesh.security.keystore import RunningNode

MAX_ASKED: Final = 3  # machines


@exported_from("zmesh")
class DialCheck(Struct, frozen=True, kw_only=True):
    """The result of ``AgentNetwork.check_dialling``."""

    reached_by: tuple[str, ...]  # the members that have dialled this node directly, at all its four ports
    failures: dict[str, str]  # by member that could not: what it has found at this node's addresses
    unanswered: tuple[str, ...]  # the members that were asked, and have not tried it in time
    outdated: tuple[str, ...]  # all members of other machines whose version can neither be asked nor use a relay


async def check_dialling(
    own: NodeRecord, members: Sequence[NodeRecord], control: ControlPlaneApi, timeout_s: float
) -> DialCheck:
    """This node's relays are asked first, since they are likely to be outside its network."""
    others = [record for record in members if record.machine != own.machine and not record.client]
    relays = [via.relay for via in own.via]
    able = [record for record in others if record.relay_part != RelayPart.UNKNOWN]
    of_machine: dict[str, str] = {}
    for record in sorted(able, key=lambda each: (each.node_id not in relays, bool(each.via), each.node_id)):
        of_machine.setdefault(record.machine, record.node_id)
    asked = list(of_machine.values())[:MAX_ASKED]

    async def ask(node_id: str) -> str | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await control.ask_to_dial(node_id)
        return None

    troubles = dict(zip(asked, await asyncio.gather(*map(ask, asked)), strict=True))
    return DialCheck(
        reached_by=tuple(name for name, trouble in troubles.items() if trouble == ""),
        failures={name: trouble for name, trouble in troubles.items() if trouble},
        unanswered=tuple(name for name, trouble in troubles.items() if trouble is None),
        outdated=tuple(sorted(record.node_id for record in others if record.relay_part == RelayPart.UNKNOWN)),
    )


HALF_CONNECTED: Final = (IncidentKind.NOT_DIALLED, IncidentKind.ONE_SIDED)
READ_S: Final = 1.0  # between two looks at the files: a program may fail with an unknown agent in a loop


class MissingWays:
    """For the node's event loop."""

    def __init__(
        self,
        node_id: str,
        problems: Callable[[], list[Incident]],
        neighbours: Callable[[], Sequence[RunningNode]],
        clock: Callable[[], float],
    ) -> None:
        self._node_id = node_id
        self._problems = problems
        self._neighbours = neighbours
        self._clock = clock
        self._read_at = -inf
        self._of_neighbours = ""
        self._is_telling = False

    def peers(self) -> set[str]:
        """The peers that were found, but with connections in only one direction."""
        return {problem.source for problem in self._problems() if problem.kind in HALF_CONNECTED}

    def own_reason(self) -> str:
        """The cause and the remedy for one such peer, or ""."""
        return next((problem.reason for problem in self._problems() if problem.kind in HALF_CONNECTED), "")

    def reason(self) -> str:
        """The same, or else what another node of this machine has found."""
        if own := self.own_reason():
            return own
        if (now := self._clock()) >= self._read_at + READ_S:
            self._read_at = now
            self._of_neighbours = ""
            with suppress(KeystoreError):
                for node in self._neighbours():
                    if node.no_way and node.node_id != self._node_id:
                        self._of_neighbours = f"node {node.node_id} of this machine reports that {node.no_way}"
        return self._of_neighbours

    async def keep_telling(self, tell: Callable[[], None], rest: Callable[[], Awaitable[object]]) -> None:
        """Call ``tell`` whenever ``own_reason`` changes, until there is none. Start this when such a problem begins."""
        if self._is_telling:
            return
        self._is_telling = True
        told = ""
        try:
            while (reason := self.own_reason()) or told:
                if reason != told:
                    with suppress(KeystoreError):  # it is tried again
                        tell()
                        told = reason
                await rest()
        finally:
            self._is_telling = False
