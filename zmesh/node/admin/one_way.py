"""``OneWayDiagnosis``: explains why a peer is missing although it was found."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Final

from zmesh.base.incidents import Incident, IncidentKind
from zmesh.errors import KeystoreError
from zmesh.node.environment import NodeHome, OpenEnvironment

# Each of these problems concerns a peer that was found, but that cannot be used.
UNUSABLE_PEER_KINDS: Final = (
    IncidentKind.NOT_DIALLED,
    IncidentKind.ONE_SIDED,
    IncidentKind.NO_PATH,
    IncidentKind.WRONG_VERSION,
)
# The address files are read at most this often, because a program may fail with an unknown agent in a loop.
READ_INTERVAL_S: Final = 1.0


class OneWayDiagnosis:
    """Knows the peers that were found, but cannot be used. Used on the event loop's thread.

    A firewall or NAT can let one node dial another, but not the reverse, and nodes of different versions refuse each
    other. Such a peer never enters the registry, so a user sees only an unknown agent or function. This class supplies
    the real cause for those errors. A short program ends before it could find the cause itself, so each node shares its
    diagnosis through its address file.
    """

    def __init__(self, environment: OpenEnvironment, home: NodeHome, clock: Callable[[], float]) -> None:
        self._environment = environment
        self._home = home
        self._clock = clock
        self._read_at = -inf
        # The diagnosis of another node on this machine.
        self._other_node_reason = ""
        self._is_publishing = False

    def peers(self) -> set[str]:
        """The peers that were found, but cannot be used."""
        return {problem.source for problem in self._problems()}

    def own_reason(self) -> str:
        """Return the cause and the remedy for one of ``peers()``, or "" if there is no such peer."""
        problems = self._problems()
        return problems[0].reason if problems else ""

    def reason(self) -> str:
        """``own_reason``, or else what another node of this machine has found."""
        if own := self.own_reason():
            return own
        now = self._clock()
        if now >= self._read_at + READ_INTERVAL_S:
            self._read_at = now
            self._other_node_reason = ""
            with suppress(KeystoreError):
                for node in self._home.local_nodes():
                    # ``no_way`` is the ``own_reason`` that the node has published in its address file.
                    if node.no_way and node.node_id != self._home.identity.node_id:
                        self._other_node_reason = f"node {node.node_id} on this machine reports that {node.no_way}"
        return self._other_node_reason

    async def publish_changes(self, publish: Callable[[], None], sleep: Callable[[], Awaitable[object]]) -> None:
        """Call ``publish`` whenever ``own_reason`` changes, until there is none. Start this when a problem begins."""
        if self._is_publishing:
            return
        self._is_publishing = True
        published = ""
        try:
            while True:
                reason = self.own_reason()
                if not reason and not published:
                    return
                if reason != published:
                    # After a failure, the next iteration tries again.
                    with suppress(KeystoreError):
                        publish()
                        published = reason
                await sleep()
        finally:
            self._is_publishing = False

    def _problems(self) -> list[Incident]:
        return [problem for problem in self._environment.problems() if problem.kind in UNUSABLE_PEER_KINDS]
