"""Explains an unknown agent or function by a peer with which connections work in only one direction.

A node needs seconds to find that out, and a short program has failed by then. So each node notes its finding in the
key directory, where the other programs of its machine read it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Final

from zmesh.errors import KeystoreError
from zmesh.incidents import Incident, IncidentKind
from zmesh.security.keystore import RunningNode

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
        self._node_id, self._problems, self._neighbours, self._clock = node_id, problems, neighbours, clock
        self._read_at, self._of_neighbours = -inf, ""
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
            self._read_at, self._of_neighbours = now, ""
            with suppress(KeystoreError):
                for node in self._neighbours():
                    if node.no_way and node.node_id != self._node_id:
                        self._of_neighbours = f"node {node.node_id} of this machine reports that {node.no_way}"
        return self._of_neighbours

    async def keep_telling(self, tell: Callable[[], None], rest: Callable[[], Awaitable[object]]) -> None:
        """Call ``tell`` whenever ``own_reason`` changes, until there is none. Start this when such a problem begins."""
        if self._is_telling:
            return
        self._is_telling, told = True, ""
        try:
            while (reason := self.own_reason()) or told:
                if reason != told:
                    with suppress(KeystoreError):  # it is tried again
                        tell()
                        told = reason
                await rest()
        finally:
            self._is_telling = False
