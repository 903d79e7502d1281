"""The Network Coordinator: applies the notices of the control plane, and takes this node out of service.

``Coordinator`` turns each notice into changes of the registry, links and subscriptions. ``PeerCache`` stores the
addresses of members, for a node that finds no other when it starts. ``Maintenance`` lets a node finish its work before
it stops.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final

from msgspec import Struct
from msgspec.structs import asdict

from zmesh.config import Timings, nearest, parse_peer_address
from zmesh.coordinator.partitions import Partitions
from zmesh.core.backoff import Backoff
from zmesh.core.membership.messages import MemberEventKind, NodeRecord
from zmesh.errors import (
    ConfigurationError,
    KeystoreError,
    NetworkError,
    NotJoined,
    PeerLost,
    Refused,
    RequestTimeout,
    UsageError,
)
from zmesh.incidents import Incident, IncidentKind, IncidentLog
from zmesh.interfaces import (
    ControlNotice,
    ExpelledNotice,
    PeerAddress,
    PeerNotice,
    PolicyNotice,
    RelaysNotice,
    RenumberNotice,
    RolesNotice,
    endpoint_of,
)
from zmesh.messaging.agent import Messenger
from zmesh.messaging.data_plane import DataPlane
from zmesh.messaging.dispatcher import Questions
from zmesh.messaging.link import Link
from zmesh.messaging.local import LocalOutbox
from zmesh.messaging.outbox import Outbox
from zmesh.model import check_timeout
from zmesh.planes import NodeCredentials
from zmesh.process.loop import finished
from zmesh.process.tasks import Tasks
from zmesh.registry.registry import Registry
from zmesh.security.access import explain_refusal
from zmesh.security.policy.order import PolicyOrder
from zmesh.security.policy.rules import ANYTHING, Act
from zmesh.wire.data import MAX_DETAIL_CHARS, AskDrain, DrainReport

if TYPE_CHECKING:  # see ``zmesh/state/late.py``
    from zmesh.coordinator.coordination import Coordination

logger = logging.getLogger("zmesh.coordinator.coordinator")

NOTICES_PER_TURN: Final = 128  # after these, the loop's other callbacks get their turn
PARTING_GRACE_S: Final = 0.5
PARTING_STEPS: Final = 5
CONNECTING_S: Final = 2.0  # how long a leaving node waits for the connections that its last acknowledgements need
CONNECTING_STEP_S: Final = 0.005
REVIEW_INTERVAL_S: Final = 1.0


class Coordinator:
    """Applies the notices of the control plane. Runs on the event loop; the control thread only calls ``notify``."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        plane: DataPlane,
        registry: Registry,
        messenger: Messenger,
        timings: Timings,
        incident: Callable[[Incident], None],
        renumber: Callable[[int], None],
        take_policy: Callable[[PolicyOrder], None],
        note: Callable[[ControlNotice], None],
        partitions: Partitions,
    ) -> None:
        """``note`` gets every notice first, for the audit log, the inventory and the roles."""
        self._loop = loop
        self._links = plane.links
        self._requests = plane.requests
        self._mailboxes = plane.mailboxes
        self._registry = registry
        self._messenger = messenger
        self._timings = timings
        self._incident = incident
        self._renumber = renumber
        self._take_policy = take_policy
        self._note, self._partitions = note, partitions
        self._is_closed = False
        self._notices: deque[ControlNotice] = deque()
        self._is_called = False  # whether the loop is going to take them
        # by node: the timer that gives up or forgets an absent node
        self._removals: dict[str, asyncio.TimerHandle] = {}
        self._unreached: dict[Link, float] = {}  # by link: how long it has had data to send and no connection, in s
        self._alarms = plane.runtime.alarms
        self._alarms.add(self._review, REVIEW_INTERVAL_S)

    def notify(self, notice: ControlNotice) -> None:
        """Handle a notice on the loop, in the order of the calls. Safe from any thread."""
        self._notices.append(notice)
        if self._is_called:
            return
        self._is_called = True
        try:
            self._loop.call_soon_threadsafe(self._take_waiting)
        except RuntimeError:
            self._notices.clear()
            self._is_called = False
            logger.debug("the loop is closed; dropped %r", notice)

    def _take_waiting(self) -> None:
        """A new view brings a notice for each member. Waking the loop for each would cost more than handling it."""
        try:
            for _ in range(min(len(self._notices), NOTICES_PER_TURN)):
                self._take(self._notices.popleft())
        finally:
            self._is_called = False  # before the check, or a notice that arrives in between would wait
            if self._notices:
                self._is_called = True
                self._loop.call_soon(self._take_waiting)

    def close(self) -> None:
        """Cancel all timers, and ignore further notices, since they could open connections that nobody closes."""
        self._is_closed = True
        for removal in self._removals.values():
            removal.cancel()
        self._removals.clear()

    def _take(self, notice: ControlNotice) -> None:
        if self._is_closed:
            return
        self._alarms.stir()
        self._note(notice)
        if isinstance(notice, PeerNotice):
            self._take_peer(notice)
        elif isinstance(notice, RenumberNotice):
            self._renumber(notice.above)
        elif isinstance(notice, ExpelledNotice):
            self._expel(notice.node_id, notice.reason)
        elif isinstance(notice, PolicyNotice):
            self._take_policy(notice.order)
        elif not isinstance(notice, RolesNotice | RelaysNotice):  # which ``note`` has handled
            self._incident(notice)

    def _take_peer(self, notice: PeerNotice) -> None:
        event, record = notice.event, notice.event.record
        if record.incarnation < self._registry.incarnation_of(record.node_id):
            # The node restarted with its clock set back, so its new sessions would look older than the ones we
            # remember.
            self._links.forget_sessions(record.node_id, f"node {record.node_id} has restarted")
        is_known = self._registry.incarnation_of(record.node_id) == record.incarnation
        was_dead = is_known and not self._registry.is_alive(record.node_id)
        # without a route, as in a wide mesh, a relay is the likely way
        relay = notice.way.relay if notice.host else next((via.relay for via in record.via), "")
        # the first address that the node states, until one has answered
        host = ("" if relay else notice.host) or next(iter(record.hosts), "")
        self._registry._apply(event, host, notice.fingerprint, 0 if relay else notice.shift, relay)
        self._partitions.take(event)
        if event.kind not in (MemberEventKind.SUSPECTED, MemberEventKind.DIED, MemberEventKind.LEFT):
            self._connect(record, notice)
            if was_dead:  # the same process is back
                self._links.peer_returned(record.node_id)
        if event.kind in (MemberEventKind.DIED, MemberEventKind.LEFT):
            self._messenger.groups.set_wide(notice.is_wide)
            self._messenger.groups.peer_away(record.node_id)
            self._messenger.forget_senders(record.node_id)
        if event.kind is MemberEventKind.DIED:
            self._end_requests(record.node_id)
            self._messenger.queues.node_died(record.node_id)
            self._plan_giving_up(record)
        elif event.kind is MemberEventKind.LEFT:
            self._plan_departure(record.node_id)
        elif event.kind is not MemberEventKind.SUSPECTED:
            self._cancel_removal(record.node_id)
        self._messenger.forget_routes()

    def _expel(self, node_id: str, reason: str) -> None:
        """Close everything that concerns a revoked node, and forget its address."""
        self._links.forget_peer(node_id, reason)
        self._give_up(node_id, reason)

    def _connect(self, record: NodeRecord, notice: PeerNotice) -> None:
        node_id, incarnation = record.node_id, record.incarnation
        self._links.set_peer(node_id, incarnation, _address(notice, record.data_port, record.tls_port))
        self._links.renew(node_id)
        self._messenger.groups.set_size(notice.members)
        self._messenger.groups.connect(record, _address(notice, record.publish_port), is_wide=notice.is_wide)

    # -- absent nodes --------------------------------------------------------------------------------------------------

    def _end_requests(self, node_id: str) -> None:
        """End all requests, in both directions. Messages are kept, since the node may only be suspended."""
        link = self._links.get(node_id)
        if link is not None:
            reason = (
                f"node {node_id} has fallen silent and is presumed dead; whether it acted on the request is unknown"
            )
            self._requests.fail(link, PeerLost(reason))
            self._mailboxes.handlers.requester_lost(
                link, "its requester's node had fallen silent and was presumed dead"
            )

    def _plan_giving_up(self, record: NodeRecord) -> None:
        """Keep the session with the node for ``resume_window_s``, since it may only be suspended."""
        self._cancel_removal(record.node_id)
        window_s = self._timings.resume_window_s
        reason = f"node {record.node_id} has been silent for {window_s:g} s"
        self._removals[record.node_id] = self._loop.call_later(window_s, self._give_up, record.node_id, reason)

    def _plan_departure(self, node_id: str, steps: int = PARTING_STEPS) -> None:
        """Give up a node that has left, but only after its last acknowledgements had time to arrive.

        It waits in steps, so that the time does not run out while this process stands still.
        """
        self._cancel_removal(node_id)
        if steps:
            step_s = PARTING_GRACE_S / PARTING_STEPS
            self._removals[node_id] = self._loop.call_later(step_s, self._plan_departure, node_id, steps - 1)
        else:
            self._give_up(node_id, f"node {node_id} has left the mesh")

    def _review(self, now: float) -> float:
        """Close links to nodes that are alive, but that this node could not reach for ``resume_window_s``."""
        before, self._unreached = self._unreached, {}
        for link in self._links.awake():
            node_id = link.node_id
            if link.is_reachable or link.is_idle() or node_id in self._removals:
                continue
            waited_s = before.get(link, 0.0)  # counted in reviews, which leaves out time when the process was suspended
            if waited_s < self._timings.resume_window_s:
                self._unreached[link] = waited_s + REVIEW_INTERVAL_S
            else:
                reason = f"node {node_id} is alive, but no connection to it could be made for {waited_s:g} s"
                self._links.close(node_id, reason)
                if node_id in self._registry.names() and self._registry.is_alive(node_id):
                    self._links.renew(node_id)
        return now if self._unreached else inf

    def _give_up(self, node_id: str, reason: str) -> None:
        self._close_link(node_id, reason)
        self._registry.forget_agents(node_id)
        self._messenger.forget_senders(node_id)
        self._messenger.forget_routes()
        self._plan_forgetting(node_id)

    def _plan_forgetting(self, node_id: str) -> None:
        self._cancel_removal(node_id)
        delay_s = self._timings.forget_after_s
        self._removals[node_id] = self._loop.call_later(delay_s, self._registry.forget, node_id)

    def _close_link(self, node_id: str, reason: str) -> None:
        self._links.close(node_id, reason)
        self._messenger.groups.forget_peer(node_id)

    def _cancel_removal(self, node_id: str) -> None:
        removal = self._removals.pop(node_id, None)
        if removal is not None:
            removal.cancel()


def _address(notice: PeerNotice, port: int, tls_port: int = 0) -> PeerAddress | None:
    if not notice.host:
        return None
    tls = (notice.host, tls_port + notice.shift) if tls_port else None
    return PeerAddress(endpoint_of(notice.host, port + notice.shift), notice.curve_public, tls, notice.way)


# -- addresses of members ----------------------------------------------------------------------------------------------

MAX_REMEMBERED: Final = 32  # one answer is enough, and most members keep their addresses
DIALLED_AT_ONCE: Final = 8
# the addresses are also saved when the node leaves, so only a killed node loses the last changes
SAVE_INTERVAL_S: Final = 10.0
# for an answer; it grows to allow for DNS, slow links, and machines that start together
DIAL_WAIT: Final = Backoff(2.0, 60.0)
LOOK_INTERVAL_S: Final = 2.0  # between two searches for nodes on this machine, while this node is alone
# how long a node that knows members may be alone before this is reported; mDNS takes a second or two
REPORT_AFTER_S: Final = 6.0


class PeerCache:
    """Stores the addresses of members beside the node's keys, and dials them while the node is alone.

    While other nodes are there, it dials one absent member at a time.

    Other nodes do not dial a node that has left. Without multicast or a configured address, it would stay alone when it
    starts again. A node that answers must present a certificate, as at any address. Runs on the event loop.
    """

    def __init__(
        self,
        credentials: NodeCredentials,
        registry: Registry,
        *,
        node_id: str,
        dial: Callable[[Sequence[tuple[str, int]], bool], None],
        look: Callable[[], None],
        incidents: IncidentLog,
        awaited: Callable[[], set[str]],
        has_bootstrap: bool,
        news: asyncio.Event,
    ) -> None:
        """``look`` dials the nodes on this machine. ``news`` is set when the members may have changed.

        ``has_bootstrap`` means that the user has configured addresses. If none of them answers, discovery reports it,
        so this cache does not.
        """
        self._credentials = credentials
        self._registry = registry
        self._node_id = node_id
        self._dial = dial
        self._look, self._news = look, news
        self._incidents = incidents
        self._awaited = awaited
        self._has_reported = has_bootstrap
        self._members: dict[str, str] = {}  # by node: the stored addresses of present members
        self._remembered: tuple[str, ...] = ()
        self._next = 0  # the index of the next address to dial
        self._saving = asyncio.Lock()  # one write at a time, so that the latest addresses stay
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Read the stored addresses, and start to dial them."""
        try:
            self._remembered = self._credentials.remembered()[:MAX_REMEMBERED]
        except KeystoreError as error:
            reason = f"the stored addresses of members cannot be read, and are written anew: {error}"
            self._tell(IncidentKind.ADDRESSES_UNREADABLE, reason)
        self._running = Tasks(self._incidents).keep("peer cache", self._run)

    async def stop(self) -> None:
        """Stop dialling, and store the present members."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
            await self._save()

    async def _run(self) -> None:
        if not self._remembered and self._credentials.addresses:  # after a crash, nobody has the join string any more
            await finished(self._save())
        while True:
            for _ in range(int(SAVE_INTERVAL_S / LOOK_INTERVAL_S)):
                if self._registry.is_alone:
                    await self._find()
                await asyncio.sleep(LOOK_INTERVAL_S)
            self._news.clear()
            has_absent = self._dial_absent()
            await finished(self._save())
            if not has_absent and not self._registry.is_alone:
                await self._news.wait()

    # -- while this node is alone --------------------------------------------------------------------------------------

    async def _find(self) -> None:
        wait_s, waited_s = DIAL_WAIT.first_s, 0.0
        while True:
            self._dial_some()
            slice_s = min(wait_s, LOOK_INTERVAL_S)
            for _ in range(round(wait_s / slice_s)):
                self._look()
                try:
                    return await self._registry.wait_for_others(slice_s)
                except RequestTimeout:
                    waited_s += slice_s
            wait_s = DIAL_WAIT.longer(wait_s)
            if waited_s >= REPORT_AFTER_S and self._remembered and not self._has_reported and not self._awaited():
                self._has_reported = True
                self._tell_alone(waited_s)

    def _dial_some(self) -> None:
        """Dial a few of the addresses, and the next ones in the next call."""
        count = len(self._remembered)
        chosen = [self._remembered[(self._next + n) % count] for n in range(min(count, DIALLED_AT_ONCE))]
        self._next = (self._next + len(chosen)) % count if count else 0
        if chosen:
            logger.debug("asking where members were: %s", ", ".join(chosen))
            self._dial([parse_peer_address(address) for address in chosen], False)

    def _tell_alone(self, waited_s: float) -> None:
        places = f"{len(self._remembered)} address{'es' if len(self._remembered) > 1 else ''}"
        reason = (
            f"no node of this mesh was found within {waited_s:g} s, nor at the {places} that members had last: start "
            "another node, or give the address of one that runs with --bootstrap tcp://HOST:PORT; the search goes on"
        )
        self._tell(IncidentKind.NOBODY_FOUND, reason)

    # -- while other nodes are there -----------------------------------------------------------------------------------

    def _dial_absent(self) -> bool:
        """Dial one absent member, and return whether there is one.

        After ``forget_after_s``, the sides of a partition would not look for each other.
        """
        there = {self._registry.address_of(name) for name in self._registry.names()}
        absent = [address for address in self._remembered if address not in there]
        if absent:
            self._next += 1
            self._dial([parse_peer_address(absent[self._next % len(absent)])], False)
        return bool(absent)

    async def _save(self) -> None:
        async with self._saving:
            current = self._current()
            if current == self._remembered:
                return
            self._remembered = current
            try:
                await self._credentials.remember(current)
            except KeystoreError as error:
                self._tell(IncidentKind.ADDRESSES_NOT_STORED, f"the addresses of members could not be stored: {error}")

    def _current(self) -> tuple[str, ...]:
        """The addresses to store: first those of members, preferably stored ones, and then those of earlier members."""
        address_of = self._registry._direct_address_of
        kept = {name: address for name in self._members if (address := address_of(name))}
        if len(kept) < MAX_REMEMBERED:
            names = self._registry.names()
            first = zlib.crc32(self._node_id.encode()) % len(names)  # so that not all nodes store the same members
            more = ((name, address_of(name)) for name in (*names[first:], *names[:first]) if name not in kept)
            found = ((name, address) for name, address in more if address and _can_be_dialled(address))
            kept.update(islice(found, MAX_REMEMBERED - len(kept)))
        self._members = kept
        known = tuple(dict.fromkeys((*kept.values(), *self._remembered)))[:MAX_REMEMBERED]
        return known or self._credentials.addresses

    def _tell(self, kind: IncidentKind, reason: str) -> None:
        self._incidents.report(kind, source=self._node_id, reason=reason, always=True)


def _can_be_dialled(address: str) -> bool:
    try:
        parse_peer_address(address)
    except ConfigurationError:
        return False
    return True


def take_later_number(credentials: NodeCredentials, above: int, incidents: IncidentLog) -> None:
    """Give this node an incarnation above the one that the mesh remembers.

    If it could not be stored, ``credentials.incarnation`` stays as it was.
    """
    before, name = credentials.incarnation, credentials.identity.node_id
    try:
        incarnation = credentials.renumber(above)
    except KeystoreError as error:
        reason = f"the mesh remembers a later start of {name}, and a later number could not be stored: {error}"
        incidents.report(IncidentKind.RENUMBERING_FAILED, source=name, reason=reason, always=True)
        return
    reason = (
        f"the mesh remembers a later start of {name} than this one: was the clock set back, or the key directory "
        f"restored? It goes on as start {incarnation} instead of {before}; look at the clock"
    )
    incidents.report(IncidentKind.RENUMBERED, source=name, reason=reason, always=True)


# -- maintenance -------------------------------------------------------------------------------------------------------


class Unfinished(Struct, frozen=True, kw_only=True):
    """The node's unfinished work; false if there is none."""

    handlers: int  # handlers that are running
    queued: int  # messages that wait for a handler, or to be read
    unacknowledged: int  # messages and answers that reachable nodes have not acknowledged yet
    work: int = 0  # running singletons, and slots of keyed agents

    def __bool__(self) -> bool:
        return bool(self.handlers or self.queued or self.unacknowledged or self.work)


ANSWER_S: Final = 5.0  # for the answer of another node, in addition to its time to finish


class Maintenance:
    """Takes a node out of service: announces that it wants no new work, and waits until its present work is done."""

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        local: LocalOutbox,
        coordination: Callable[[], Coordination],
        unfinished_work: Callable[[], int],
        link_to: Callable[[str], Link],
        announce: Callable[[bool], None],
        settling_s: float,
    ) -> None:
        """``settling_s`` is how long it takes until all nodes know an announcement and earlier messages are here."""
        self._registry, self._link_to = registry, link_to
        self._questions = Questions(plane.runtime, plane.dispatcher, DrainReport)
        plane.dispatcher.register_note(AskDrain, self._asked)
        self._runtime = plane.runtime
        self._links = plane.links
        self._mailboxes = plane.mailboxes
        self._local = local
        self._coordination, self._unfinished_work = coordination, unfinished_work
        self._announce = announce
        self._settling_s = settling_s
        self._since: float | None = None
        self._draining: dict[asyncio.Future[None], None] = {}
        self._is_announced = False
        plane.runtime.access.on_suspension.append(self._update)

    def set(self, is_on: bool) -> None:
        """Announce that this node wants no new work, or that it wants work again. Raises ``UsageError``."""
        if is_on not in (True, False):
            raise UsageError(f"maintenance is True or False, not {is_on!r:.100}")
        if is_on is not (self._since is not None):
            self._since = self._runtime.loop.time() if is_on else None
            self._update()

    def _update(self) -> None:
        """A node that lets nothing in, since its audit log fails, is in maintenance too: others must not choose it."""
        is_on = self._since is not None or self._runtime.access.is_suspended
        if is_on is not self._is_announced:
            self._is_announced = is_on
            self._announce(is_on)
            if is_on:
                self._runtime.tasks.spawn(self._coordination().rest())
            else:
                self._coordination().resume()

    async def drain(self, timeout_s: float) -> Unfinished:
        """See ``AgentNetwork.drain``."""
        check_timeout(timeout_s, is_optional=False)
        if not 0 <= timeout_s < inf:
            raise UsageError(f"timeout_s={timeout_s} must be finite and not negative: nothing waits for ever")
        self.set(True)
        loop = self._runtime.loop
        settled = loop.time() if self._since is None else self._since + self._settling_s
        done: asyncio.Future[None] = loop.create_future()
        sent: dict[Link, int] = {}  # by link: the number up to which the peer must acknowledge records

        def look(now: float) -> float:
            left = self.unfinished()
            if loop.time() < settled or left.handlers or left.queued or left.work:
                sent.clear()
                return now
            if not sent:  # only now: shared state keeps sending, so there would always be unacknowledged records
                sent.update((link, link.next_record) for link in self._links.all())
            is_there = all(link.sending.acked >= number or not link.is_reachable for link, number in sent.items())
            if is_there and not done.done():
                done.set_result(None)
            return now

        # This is polled, because an event for the end of the last handler would slow down the hot path.
        self._runtime.alarms.add(look)
        self._draining[done] = None
        try:
            async with asyncio.timeout(timeout_s):
                await done
        except TimeoutError:
            return self.unfinished()
        finally:
            self._runtime.alarms.remove(look)
            self._draining.pop(done, None)
        return Unfinished(handlers=0, queued=0, unacknowledged=0)

    # -- other nodes ---------------------------------------------------------------------------------------------------

    async def ask(self, node_id: str, timeout_s: float, *, is_on: bool) -> Unfinished:
        """Drain another node, or end its maintenance. Raises ``Refused``, ``PeerLost``, ``RequestTimeout``."""
        check_timeout(timeout_s, is_optional=False)
        if node_id not in self._registry.names():
            raise UsageError(f"no node {node_id!r} is in the mesh{nearest(node_id, self._registry.names())}")
        if not self._registry._tells_activity(node_id):
            raise UsageError(
                f"node {node_id} runs an earlier version of zmesh: drain it at its own prompt, or by drain() in its "
                "program"
            )
        patience_ms = int(timeout_s * 1000)
        wait_s = timeout_s + self._runtime.patient(ANSWER_S)
        try:
            async with asyncio.timeout(wait_s):
                report = await self._questions.ask(
                    self._link_to(node_id), lambda ticket: AskDrain(ticket, is_on, patience_ms)
                )
        except TimeoutError:
            late = f", and may still do it: 'zmesh drain {node_id} --end' puts it back into service" if is_on else ""
            raise RequestTimeout(f"node {node_id} did not answer within {wait_s:g} s{late}") from None
        if report.refusal:
            raise Refused(report.refusal)
        left = {name: number for name, number in report.left.items() if name in Unfinished.__struct_fields__}
        return Unfinished(**{"handlers": 0, "queued": 0, "unacknowledged": 0} | left)

    def _asked(self, outbox: Outbox, note: AskDrain) -> None:
        self._runtime.tasks.spawn(self._receive_drain(outbox, note))

    async def _receive_drain(self, outbox: Outbox, note: AskDrain) -> None:
        node_id, refusal, left = outbox.origin.node_id, "", {}
        if not self._runtime.access.may(node_id, Act.ADMINISTER):
            refusal = explain_refusal(node_id, Act.ADMINISTER, ANYTHING)[:MAX_DETAIL_CHARS]
        elif note.is_on:
            logger.info("%s drains this node", node_id)
            left = asdict(await self.drain(note.patience_ms / 1000))
        else:
            self.set(False)
        if outbox.closed is None:
            outbox.append_note(DrainReport(note.ticket, left, refusal))

    def close(self) -> None:
        """Fail all running ``drain`` calls, because the node leaves."""
        for done in self._draining:
            if not done.done():
                done.set_exception(NotJoined("this network was left while it was being drained"))

    def unfinished(self) -> Unfinished:
        """The present unfinished work."""
        mailboxes, links = self._mailboxes.values(), self._links.all()
        return Unfinished(
            handlers=sum(mailbox.running for mailbox in mailboxes),
            queued=sum(mailbox.queued for mailbox in mailboxes) + self._local.unacknowledged,
            unacknowledged=sum(link.unacknowledged for link in links if link.is_reachable),
            work=self._unfinished_work(),
        )


async def flushed(plane: DataPlane, registry: Registry, timeout_s: float) -> int:
    """Send everything, and wait until peers have it. Returns how many records were left after ``timeout_s``."""
    links = plane.links.all()
    try:
        async with asyncio.timeout(timeout_s):
            for link in links:
                link.flush()
            for link in links:
                if link.unacknowledged and link.is_reachable and not registry._is_gone(link.node_id):
                    with suppress(NetworkError):  # the other peers are still waited for
                        await plane.requests.unless_dead(link, link.acknowledged(link.next_record - 1))
    except TimeoutError:
        pass  # the remaining records are counted below, and the links report them when they close
    deadline = plane.runtime.clock() + min(timeout_s, plane.runtime.patient(CONNECTING_S))
    for link in links:  # else a peer would take for lost what a short program has received
        while link.owes_acknowledgement and not registry._is_gone(link.node_id) and plane.runtime.clock() < deadline:
            link.open()
            await asyncio.sleep(CONNECTING_STEP_S)
    return sum(link.unacknowledged for link in links)
