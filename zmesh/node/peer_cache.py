"""``PeerCache``: the addresses of members, stored so that a node finds them again after a restart."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from zmesh.base.backoff import Backoff
from zmesh.base.config import parse_peer_address
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.loop import finished
from zmesh.base.process.tasks import Tasks
from zmesh.base.system import DISCOVERY_ADVICE
from zmesh.errors import (
    ConfigurationError,
    KeystoreError,
)
from zmesh.node.environment import NodeHome
from zmesh.registry.registry import Registry
from zmesh.security.crypto.certificates import is_ephemeral

logger = logging.getLogger("zmesh.coordinator.coordinator")


# A few addresses suffice: one answer is enough to rejoin, and most members keep their addresses.
MAX_REMEMBERED: Final = 32
DIALLED_AT_ONCE: Final = 8
# The addresses are also saved when the node leaves, so only a killed node loses the last changes.
SAVE_INTERVAL_S: Final = 10.0
# How long to wait for an answer. The wait grows to allow for DNS, slow links, and machines that start together.
DIAL_WAIT: Final = Backoff(2.0, 60.0)
# A starting node checks at this interval whether to keep waiting for its seed. It waits up to ``SEED_ANSWER_S`` for a
# seed that has accepted its connection, and up to ``SEED_ADMISSION_S`` for one that has answered.
SEED_CHECK_S: Final = 1.0
SEED_ANSWER_S: Final = 3.0
SEED_ADMISSION_S: Final = 36.0  # A seed never holds back a request to join for this long.
# How often a node that is alone searches for other nodes on its machine.
SCAN_INTERVAL_S: Final = 2.0
# A node that has stored addresses reports after this time that it is still alone. mDNS takes a second or two.
REPORT_AFTER_S: Final = 6.0


class PeerCache:
    """Stores the addresses of members beside the node's keys, and dials them. Used on the event loop's thread.

    Other nodes do not dial a node that has left. Without multicast or a configured address, that node would stay alone
    when it starts again. So one background task does the following:

    - At the start, it may wait until a *seed* has admitted the node. A seed is a node whose address came from the user
      or from a join string.
    - While the node is alone, it dials the stored addresses, a few at a time and with exponential backoff.
    - While the node has peers, it stores their addresses. It also dials one absent member at a time, so that the sides
      of a partition find each other again.

    The stored addresses need not be trusted: a node that answers must present a certificate, as at any address.
    """

    def __init__(
        self,
        home: NodeHome,
        registry: Registry,
        *,
        node_id: str,
        dial: Callable[[Sequence[tuple[str, int]], bool], None],
        dial_local_nodes: Callable[[], bool],
        incidents: IncidentLog,
        awaited: Callable[[], set[str]],
        has_bootstrap: bool,
        wakeup: asyncio.Event,
        is_listed: bool = False,
        has_met_anybody: Callable[[], bool] = lambda: False,
        expects_anybody: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the cache, which does nothing until ``start``.

        - ``dial(addresses, persistent)`` connects to nodes. With ``persistent``, it would retry by itself.
        - ``wakeup`` is set when the members may have changed.
        - ``has_bootstrap`` means that the user has configured seed addresses. If none of them answers, discovery
          reports that, so this cache does not.
        - ``dial_local_nodes`` dials the other nodes of this machine, and returns whether there are any.
        - ``is_listed`` means that nodes that start on this machine dial this one, so it need not look for them often.
        - ``awaited`` returns the nodes that have been found, but are not in the registry yet.
        - ``has_met_anybody`` returns whether a handshake has succeeded.
        - ``expects_anybody`` returns False if the mesh has only this machine, and no other node is running here.
        """
        # ``home`` accesses the node's files. Its ``addresses`` come from the join string, and ``remembered()`` returns
        # those that this cache has stored.
        self._home = home
        self._registry = registry
        self._node_id = node_id
        self._dial = dial
        self._dial_local_nodes = dial_local_nodes
        self._wakeup = wakeup
        self._is_dialled_by_local_nodes = is_listed
        self._incidents = incidents
        self._connecting_nodes = awaited
        self._has_met_anybody = has_met_anybody
        self._expects_anybody = expects_anybody
        self._has_bootstrap = has_bootstrap
        # Being alone is reported at most once.
        self._may_report_alone = not has_bootstrap
        # The stored addresses that belong to present members, by node.
        self._address_by_member: dict[str, str] = {}
        self._stored_addresses: tuple[str, ...] = ()
        # This index rotates through the addresses.
        self._next_to_dial = 0
        # Writes are serialized, so that an older one cannot overwrite the latest addresses.
        self._saving = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Read the stored addresses, and start to dial them."""
        try:
            self._stored_addresses = self._home.remembered()[:MAX_REMEMBERED]
        except KeystoreError as error:
            reason = f"the cached peer addresses cannot be read, and will be replaced: {error}"
            self._report(IncidentKind.ADDRESSES_UNREADABLE, reason)
        self._task = Tasks(self._incidents).supervise("peer cache", self._run)

    async def stop(self) -> None:
        """Stop dialling, and store the present members."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            await self._save()

    async def _run(self) -> None:
        # Store the addresses of the join string at once. After a crash, nobody would have that string any more.
        if not self._stored_addresses and self._home.addresses:
            # ``finished`` completes the write even if this task is cancelled.
            await finished(self._save())
        # Give the seed a head start if the cache has nobody else to dial, or if the mesh is large enough to split into
        # many groups (see ``_wait_for_seed``).
        knows_only_seeds = self._stored_addresses == self._home.addresses
        knows_many = len(self._stored_addresses) > DIALLED_AT_ONCE
        if self._has_bootstrap and (knows_many or knows_only_seeds):
            await self._wait_for_seed()

        while True:
            # Let one save interval pass, and search for peers whenever this node is alone meanwhile.
            for _ in range(int(SAVE_INTERVAL_S / SCAN_INTERVAL_S)):
                if self._registry.is_alone:
                    await self._search_for_peers()
                await asyncio.sleep(SCAN_INTERVAL_S)
            self._wakeup.clear()
            has_absent = self._dial_absent()
            await finished(self._save())
            if not has_absent and not self._registry.is_alone:
                # There is nothing to dial or to store until the members change.
                await self._wakeup.wait()

    # -- while this node is alone --------------------------------------------------------------------------------------

    async def _wait_for_seed(self) -> None:
        """Let the seed admit this node, before dialling anybody else.

        If machines that restart together all dialled each other, they would form many small groups, whose membership
        views would then have to be merged.
        """
        waited_s = 0.0
        while not await self._registry.table.wait_at_most(self._has_peers, SEED_CHECK_S, "no other node appeared"):
            waited_s += SEED_CHECK_S
            if not self._connecting_nodes():
                return
            limit_s = SEED_ADMISSION_S if self._has_met_anybody() else SEED_ANSWER_S
            if waited_s >= limit_s:
                return

    async def _search_for_peers(self) -> None:
        """Dial the stored addresses with exponential backoff, until this node has a peer."""
        backoff_s = DIAL_WAIT.first_s
        # The time since the search began.
        elapsed_s = 0.0
        while True:
            self._dial_next_batch()

            next_batch_s = elapsed_s + backoff_s
            while elapsed_s < next_batch_s:
                has_local_nodes = self._dial_local_nodes()
                # There is no need to scan for new nodes on this machine if those dial this one when they start.
                must_scan = has_local_nodes or not self._is_dialled_by_local_nodes
                timeout_s = min(backoff_s, SCAN_INTERVAL_S) if must_scan else next_batch_s - elapsed_s
                if await self._registry.table.wait_at_most(self._has_peers, timeout_s, "no other node appeared"):
                    return
                elapsed_s += timeout_s
            backoff_s = DIAL_WAIT.longer(backoff_s)

            is_report_due = self._may_report_alone and elapsed_s >= REPORT_AFTER_S
            if is_report_due and self._stored_addresses and not self._connecting_nodes():
                self._may_report_alone = False
                # The loss of a peer that this node has met is reported by the membership, with its cause.
                if not self._has_met_anybody() and self._expects_anybody():
                    self._report_alone(elapsed_s)

    def _has_peers(self) -> bool:
        return not self._registry.is_alone

    def _dial_next_batch(self) -> None:
        """Dial a few of the addresses, and the next ones in the next call."""
        count = len(self._stored_addresses)
        if not count:
            self._next_to_dial = 0
            return
        positions = range(self._next_to_dial, self._next_to_dial + min(count, DIALLED_AT_ONCE))
        chosen = [self._stored_addresses[position % count] for position in positions]
        self._next_to_dial = (self._next_to_dial + len(chosen)) % count
        logger.debug("trying cached peer addresses: %s", ", ".join(chosen))
        self._dial([parse_peer_address(address) for address in chosen], False)  # Not persistent: this class retries.

    def _report_alone(self, waited_s: float) -> None:
        count = len(self._stored_addresses)
        addresses = f"{count} addresses" if count > 1 else f"{count} address"
        reason = (
            f"no peers found within {waited_s:g} s, not even at the {addresses} where they were last seen: start "
            "another node, or give the address of a running one, in ZMESH_BOOTSTRAP or with zmesh-node "
            "--bootstrap tcp://HOST:PORT; still searching"
        )
        if DISCOVERY_ADVICE:
            reason += f". If other nodes are running, {DISCOVERY_ADVICE}"
        self._report(IncidentKind.NOBODY_FOUND, reason)

    # -- while this node has peers -------------------------------------------------------------------------------------

    def _dial_absent(self) -> bool:
        """Dial one absent member, and return whether there is one.

        Without this, the sides of a partition would stop searching for each other after ``forget_after_s``.
        """
        # Checking all members is costly, so first check only those to which the stored addresses belonged.
        if not self._absent_among(self._address_by_member):
            return False
        absent = self._absent_among(self._registry.names())
        if not absent:
            return False
        self._next_to_dial += 1
        address = absent[self._next_to_dial % len(absent)]
        self._dial([parse_peer_address(address)], False)  # Not persistent: this class retries.
        return True

    def _absent_among(self, names: Iterable[str]) -> list[str]:
        """The remembered addresses that belong to none of these nodes."""
        present = set(map(self._registry.address_of, names))
        return [address for address in self._stored_addresses if address not in present]

    async def _save(self) -> None:
        async with self._saving:
            self._address_by_member = self._choose_members()
            current = self._addresses_to_store()
            if current == self._stored_addresses:
                return
            self._stored_addresses = current
            try:
                await self._home.remember(current)
            except KeystoreError as error:
                self._report(IncidentKind.ADDRESSES_NOT_STORED, f"could not cache the peer addresses: {error}")

    def _addresses_to_store(self) -> tuple[str, ...]:
        """Return the addresses of the chosen members. Any room that is left goes to those that were stored before."""
        distinct = tuple(dict.fromkeys((*self._address_by_member.values(), *self._stored_addresses)))
        if not distinct:
            # Without any other address, store those of the join string.
            return self._home.addresses
        return distinct[:MAX_REMEMBERED]

    def _choose_members(self) -> dict[str, str]:
        """Return up to ``MAX_REMEMBERED`` present members with their addresses, preferring those chosen before."""
        members: dict[str, str] = {}
        for name in self._address_by_member:
            address = self._registry.table.direct_address_of(name)
            if address:
                members[name] = address
        if len(members) >= MAX_REMEMBERED:
            return members

        names = self._registry.names()
        # Each node starts at another position, so that not all nodes store the same members.
        first = zlib.crc32(self._node_id.encode()) % len(names)
        for name in (*names[first:], *names[:first]):
            # The addresses of ephemeral machines would soon be useless, and displace those of machines that are off.
            if self._is_ephemeral(name) or name in members:
                continue
            address = self._registry.table.direct_address_of(name)
            if address and _can_be_dialled(address):
                members[name] = address
                if len(members) >= MAX_REMEMBERED:
                    break
        return members

    def _is_ephemeral(self, node_id: str) -> bool:
        return is_ephemeral(self._registry.certificate_of(node_id))

    def _report(self, kind: IncidentKind, reason: str) -> None:
        self._incidents.report(kind, source=self._node_id, reason=reason, always=True)


def _can_be_dialled(address: str) -> bool:
    try:
        parse_peer_address(address)
    except ConfigurationError:
        return False
    return True
