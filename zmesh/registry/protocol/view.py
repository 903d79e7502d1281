"""Views, and how they and the members' records reach every node.

A *view* is the set of members at one moment, and is identified by its *digest*. For each member it has a signed
``Alive`` statement, or *statement of life*. That statement has only the hash of the member's *record*, its full
description.

A view has four *rings*, each of which orders the members by a different hash of their names. In a *wide* view, which
has more than ``near_size`` members, a node's *neighbours* are the nodes next to it on the rings, about eight in all. So
all nodes with the same view derive the same neighbours, and no node chooses which others it watches. In a small view,
all members are neighbours. Seen from a member, its neighbours are its *observers*, which *accuse* it if it fails.

A statement names its node's *incarnation*, which grows with each restart, and its *life*, which grows when the node
returns after a removal. Two lists describe the change from one view to the next: ``put`` has the new or changed
statements, and ``drop`` has the members that have left or were removed.

``MembershipState`` holds one node's knowledge, which all parts of the protocol share. ``RecordStore`` fetches the
records of members, and ``ViewExchange`` spreads new views.
"""

from __future__ import annotations

import enum
import hashlib
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from msgspec import Struct, field

from zmesh.base.backoff import Backoff
from zmesh.base.config import MembershipSettings
from zmesh.base.incidents import IncidentKind
from zmesh.base.records import (
    MAX_RECORD_BYTES,
    Accusation,
    AccusationReason,
    Alive,
    Contact,
    Departure,
    Left,
    MemberEventKind,
    Removal,
    Signer,
    Statement,
)
from zmesh.errors import ProtocolViolation, check
from zmesh.registry.protocol.codec import known_record
from zmesh.registry.protocol.messages import (
    Hello,
    MembershipEffect,
    MembershipMessage,
    NotifyMember,
    NotifyRecord,
    RecordRequest,
    Records,
    ReportIncident,
    SendToNode,
    ViewNotice,
    ViewRequest,
    ViewUpdate,
    outlives,
)

if TYPE_CHECKING:
    import random


RINGS = 4
# A proposal goes to this many leaders at once.
LEADERS = 3
DIGEST_MASK = (1 << 64) - 1

# A ring is a sorted list of (position, name) pairs.
_Ring = list[tuple[int, str]]


@lru_cache(maxsize=65536)
def ring_positions(node_id: str) -> tuple[int, ...]:
    """A name's position on each ring. Rings are ordered by position, and the first member follows the last."""
    digest = hashlib.blake2b(node_id.encode(), digest_size=8 * RINGS).digest()
    return tuple(int.from_bytes(digest[8 * i : 8 * i + 8], "big") for i in range(RINGS))


class NodeKind(enum.Enum):
    """What a member's record says about the heartbeats that it needs (``monitoring.py``)."""

    SERVER = enum.auto()
    CLIENT = enum.auto()
    # A node of an earlier version exchanges heartbeats with all its neighbours.
    EARLIER = enum.auto()


def kind_in(record: bytes) -> NodeKind:
    """Return a node's kind from its encoded record. An unreadable record counts as ``EARLIER``."""
    try:
        decoded = known_record(record)
    except ProtocolViolation:
        return NodeKind.EARLIER
    if not decoded.sparse_heartbeats:
        return NodeKind.EARLIER
    return NodeKind.CLIENT if decoded.client else NodeKind.SERVER


class View:
    """The members at one moment, by name. Immutable: ``ViewStore.changed`` creates the next one."""

    __slots__ = ("_neighbours", "_registrars", "_ring_neighbours", "_rings", "digest", "members", "near_size")

    def __init__(self, members: Mapping[str, Alive], rings: tuple[_Ring, ...], digest: int, near_size: int) -> None:
        self.members = members
        self.digest = digest
        self.near_size = near_size
        self._rings = rings
        self._neighbours: dict[str, tuple[str, ...]] = {}
        self._ring_neighbours: dict[str, tuple[str, ...]] = {}
        self._registrars: tuple[str, ...] = ()

    def __len__(self) -> int:
        return len(self.members)

    @property
    def is_small_mesh(self) -> bool:
        """Whether the view is small enough for every node to watch all others."""
        return len(self.members) <= self.near_size

    def neighbours(self, node_id: str) -> tuple[str, ...]:
        """Return the nodes that watch the given node and that it watches. Their order depends only on the view."""
        found = self._neighbours.get(node_id)
        if found is None:
            found = self._everyone_but(node_id) if self.is_small_mesh else self.ring_neighbours(node_id)
            self._neighbours[node_id] = found
        return found

    def ring_neighbours(self, node_id: str) -> tuple[str, ...]:
        """Return the nodes beside the given node on the rings, to which it forwards changes.

        In a wide view, these are all its neighbours.
        """
        found = self._ring_neighbours.get(node_id)
        if found is None:
            found = self._ring_neighbours[node_id] = self._find_ring_neighbours(node_id)
        return found

    def leaders(self, attempt: int = 0) -> tuple[str, ...]:
        """Return the view leaders, which create the next view. They vary with the attempt and with the view."""
        return self._pick_leaders(self.digest, attempt)

    def registrars(self) -> tuple[str, ...]:
        """Return the *registrars*: the leaders to which ``Alive`` statements are proposed first.

        In a wide view they depend only on the members' names, and not on the digest. Otherwise, when many members
        change their records, each new view would have different leaders, and every node whose change had missed that
        view would have to connect to them.
        """
        if not self._registrars:
            seed = self.digest if self.is_small_mesh else sum(position for position, _ in self._rings[0])
            self._registrars = self._pick_leaders(seed, 0)
        return self._registrars

    def _pick_leaders(self, seed: int, attempt: int) -> tuple[str, ...]:
        ring = self._rings[0]
        # Fibonacci hashing: the product with 2**64 / golden ratio spreads similar seeds over the ring.
        position = (seed * 0x9E3779B97F4A7C15) & DIGEST_MASK
        start = bisect_left(ring, (position, "")) + LEADERS * attempt
        leaders = []
        for index in range(start, start + min(LEADERS, len(ring))):
            _, name = ring[index % len(ring)]
            leaders.append(name)
        return tuple(leaders)

    def _everyone_but(self, node_id: str) -> tuple[str, ...]:
        return tuple(name for _, name in self._rings[0] if name != node_id)

    def _find_ring_neighbours(self, node_id: str) -> tuple[str, ...]:
        names: dict[str, None] = {}
        for ring, position in zip(self._rings, ring_positions(node_id), strict=True):
            at = bisect_left(ring, (position, node_id))
            is_on_ring = at < len(ring) and ring[at][1] == node_id
            after = at + 1 if is_on_ring else at
            _, successor = ring[after % len(ring)]
            _, predecessor = ring[at - 1]
            names[successor] = None
            names[predecessor] = None
        names.pop(node_id, None)
        return tuple(names)


class ViewStore:
    """Creates views. Equal views are one object while they are cached: simulations of many nodes need that."""

    def __init__(self, near_size: int, remembered: int = 16) -> None:
        self._near_size = near_size
        self._remembered = remembered
        self._views: dict[int, View] = {}

    def changed(self, view: View | None, put: Iterable[Alive], drop: Iterable[str]) -> View:
        """The view with some members added or replaced, and others dropped."""
        old = view.members if view is not None else {}
        put = list(put)
        drop = list(drop)
        # The digest is the sum of the hashes (``token``) of all statements, so it can be updated incrementally.
        digest = view.digest if view is not None else 0
        for node_id in drop:
            digest -= old[node_id].token
        for alive in put:
            previous = old.get(alive.node_id)
            digest += alive.token - (previous.token if previous is not None else 0)
        digest &= DIGEST_MASK
        known = self._views.get(digest)
        if known is None:
            known = self._remember(_build_view(view, put, drop, digest, self._near_size))
        return known

    def _remember(self, view: View) -> View:
        while len(self._views) >= self._remembered:
            del self._views[next(iter(self._views))]
        self._views[view.digest] = view
        return view


def _build_view(view: View | None, put: list[Alive], drop: list[str], digest: int, near_size: int) -> View:
    members = dict(view.members) if view is not None else {}
    for node_id in drop:
        del members[node_id]
    fresh = [alive.node_id for alive in put if alive.node_id not in members]
    for alive in put:
        members[alive.node_id] = alive
    rings = view._rings if view is not None else tuple([] for _ in range(RINGS))
    if fresh or drop:
        rings = tuple(_changed_ring(ring, number, fresh, drop) for number, ring in enumerate(rings))
    return View(members, rings, digest, near_size)


def _changed_ring(ring: _Ring, number: int, fresh: list[str], drop: list[str]) -> _Ring:
    """Return the changed ring. A join takes a binary search, and no comparison with each member."""
    dropped = frozenset(drop)
    kept = [entry for entry in ring if entry[1] not in dropped] if dropped else list(ring)
    for node_id in fresh:
        insort(kept, (ring_positions(node_id)[number], node_id))
    return kept


# -- the shared state --------------------------------------------------------------------------------------------------

# This limits how much malicious members can make this node store.
MAX_MEMBERS = 16_384
# This node remembers the contacts of this many non-members. The limit matches ``MAX_EXPECTED``.
MAX_STRANGERS = 1024
# This many past views are kept. A node that has missed more gets the full list of members.
HISTORY = 8
# In a view with at least this many members, changes wait for up to ``batch_max_s``.
BATCH_MEMBERS: Final = 1000
# In a smaller view that limit shrinks in proportion, but not below this fraction.
BATCH_MIN_SHARE: Final = 0.1
# This replaces ``BATCH_MEMBERS`` while many changes wait in a wide view.
BATCH_MEMBERS_OF_MANY: Final = 200
# Each view that was installed within this time makes further changes wait longer.
RECENT_S: Final = 10.0


class MembershipState:
    """One node's knowledge of the membership, which all parts of the protocol share.

    It has the present view, the last few views, the nodes that are gone, and the effects of the input that is being
    processed. ``install`` switches to the next view.
    """

    def __init__(
        self,
        own: Alive,
        settings: MembershipSettings,
        signer: Signer,
        store: ViewStore,
        random: random.Random,
        revocation_of: Callable[[bytes], str] = lambda certificate: "",
    ) -> None:
        """Start with a view that contains only this node.

        ``revocation_of`` returns why a certificate's node was revoked, or "" if it was not.
        """
        self.own = own
        self.settings = settings
        self.signer = signer
        self.random = random
        self.revocation_of = revocation_of
        self._store = store

        # -- the input that is being processed
        self.now = float("-inf")
        self.effects: list[MembershipEffect] = []

        # -- the present view and the last few
        self.view = store.changed(None, [own], [])
        self.views = 0  # This counts the views installed since the start.
        self.installed_at: deque[float] = deque(maxlen=HISTORY)
        # These map an earlier view's digest to that view, to the time when it was replaced, and to the cached update
        # that leads from it to the present view.
        self._history: dict[int, View] = {}
        self._replaced_at: dict[int, float] = {}
        self._updates: dict[int, ViewUpdate] = {}

        # -- nodes outside the view
        # Each leave or removal is kept as a tombstone, so that an old statement cannot bring its node back.
        self.gone: dict[str, Departure] = {}
        self.gone_at: dict[str, float] = {}
        # The departures of these nodes are unverified, so they are not forwarded to newcomers.
        self.unverified: dict[str, None] = {}
        # These members were removed, and may come back.
        self.lost: dict[str, Alive] = {}
        # These nodes were not members when they were introduced.
        self.strangers: dict[str, Contact] = {}
        # This maps revoked nodes to their certificates. Nothing is sent to these nodes.
        self.excluded: dict[str, bytes] = {}

        # -- what the records say. ``Membership`` replaces the callbacks with the methods of its ``RecordStore``.
        self.own_kind = NodeKind.EARLIER
        self.kind_of: Callable[[Alive], NodeKind | None] = lambda alive: NodeKind.EARLIER
        self.accepts_pauses: Callable[[str], bool] = lambda node_id: False
        self.busy_limit_of: Callable[[str], float] = lambda node_id: 0.0

        # -- neighbours. ``FailureDetector`` maintains the three sets, of which the last two are empty in a wide view.
        # These neighbours exchange heartbeats with this node. Those of the kind ``EARLIER`` are left out.
        self.beside: tuple[str, ...] = ()
        # This node announces no views to these neighbours.
        self.unconnected: frozenset[str] = frozenset()
        # These neighbours are or may be clients, so they are not asked to take part in decisions.
        self.clients: frozenset[str] = frozenset()
        # An excused member is not accused of silence, because it cannot dial this node.
        self.is_excused: Callable[[str], bool] = lambda node_id: False

    # -- queries -------------------------------------------------------------------------------------------------------

    def member(self, node_id: str) -> Alive | None:
        return self.view.members.get(node_id)

    def knows(self, digest: int) -> bool:
        """Whether the digest belongs to the current view, or to a remembered earlier one."""
        return digest == self.view.digest or digest in self._history

    def age_of(self, digest: int) -> float:
        """How long ago that view was replaced; 0 if it is not remembered."""
        return self.now - self._replaced_at.get(digest, self.now)

    def recent_growth(self) -> int:
        """How many more members there are than in the smallest view of the last ``RECENT_S``."""
        recent_s = RECENT_S * self.settings.timeout_scale
        sizes = (len(view) for digest, view in self._history.items() if self.age_of(digest) < recent_s)
        return max(0, len(self.view) - min(sizes, default=len(self.view)))

    def is_new(self, alive: Alive) -> bool:
        """Whether this statement of life would change the view. One of a revoked node never does."""
        current = self.view.members.get(alive.node_id)
        is_newer = current is None or alive.order > current.order
        is_new = is_newer and outlives(alive, self.gone.get(alive.node_id))
        return is_new and not self.revocation_of(alive.certificate)

    def is_in_force(self, node_id: str, incarnation: int, life: int) -> bool:
        """Whether the member with that name is in this incarnation and life."""
        current = self.view.members.get(node_id)
        return current is not None and current.incarnation == incarnation and current.life == life

    def is_observer(self, accuser: str, node_id: str) -> bool:
        """Whether ``accuser`` watches the node: only its observers may accuse it."""
        return accuser in self.view.neighbours(node_id)

    def leaders(self, attempt: int = 0) -> tuple[str, ...]:
        """Return the view's leaders, avoiding clients, to which every node with a proposal would have to connect."""
        view = self.view
        if not self.clients:
            return view.leaders(attempt)
        passed_over = self.clients | {self.own.node_id} if self.own_kind is NodeKind.CLIENT else self.clients
        in_order = dict.fromkeys(name for turn in range(len(view)) for name in view.leaders(attempt + turn))
        return tuple(name for name in in_order if name not in passed_over)[:LEADERS] or view.leaders(attempt)

    def asked_observers(self, node_id: str) -> list[str]:
        """The observers that a leader asks about an accused node, and waits for."""
        return [name for name in self.view.neighbours(node_id) if name not in self.clients]

    def was_observer(self, accuser: str, node_id: str) -> bool:
        """Whether ``accuser`` watched the node in one of the last views."""
        return any(node_id in view.members and accuser in view.neighbours(node_id) for view in self._history.values())

    def refuses(self, contact: Contact) -> str:
        """Return why a contact is refused: "self", "duplicate_name" or "superseded". Returns "" if it is accepted."""
        node_id = contact.node_id
        incarnation = contact.incarnation
        if node_id == self.own.node_id:
            return "self" if incarnation == self.own.incarnation else "duplicate_name"
        member = self.member(node_id)
        gone = self.gone.get(node_id)
        is_over = isinstance(gone, Left) and incarnation == gone.incarnation
        is_older = incarnation < max(known.incarnation for known in (member, gone, contact) if known is not None)
        return "superseded" if is_over or is_older else ""

    def ended_in(self, contact: Contact) -> int:
        """Return the incarnation in which the contact's name left or was removed, or 0 for a member or unknown name.

        A later start than the ended one may be admitted; a second node beside a running one may not.
        """
        gone = self.gone.get(contact.node_id)
        return gone.incarnation if gone is not None and contact.node_id not in self.view.members else 0

    def verifies(self, statement: Statement, author: Alive | None = None) -> bool:
        """Check the signature, and that the author is not revoked. ``author`` is needed only if it is not a member."""
        if author is None:
            author = statement if isinstance(statement, Alive) else self._author_of(statement)
        if author is None or self.excluded.get(author.node_id) == author.certificate:
            return False
        return self.signer.verify(author, statement) and not self.revocation_of(author.certificate)

    def quorum(self, node_id: str) -> int:
        """The minimum number of observers that must accuse the node."""
        return 1 if self.view.is_small_mesh else min(self.settings.quorum, len(self.view.neighbours(node_id)))

    def is_proved(self, gone: Departure) -> bool:
        """Whether the departure is signed by the node, or by enough of its observers."""
        if isinstance(gone, Left):
            return self.verifies(gone)
        accusers = {accusation.accuser for accusation in gone.accusations if self._supports_removal(accusation, gone)}
        return len(accusers) >= self.quorum(gone.node_id)

    def batch_wait_s(self, *, are_many: bool = False) -> float:
        """How long to collect changes for one view: longer with each recent view, and if many are waiting."""
        recent = sum(1 for at in self.installed_at if at > self.now - RECENT_S * self.settings.timeout_scale)
        # The wait grows exponentially with the number of recent views, up to a limit that grows with the view.
        growth = 2.0 if self.view.is_small_mesh else 4.0
        wait_s: float = self.settings.batch_s * growth**recent
        full_size = BATCH_MEMBERS_OF_MANY if are_many and not self.view.is_small_mesh else BATCH_MEMBERS
        share = min(max(len(self.view) / full_size, BATCH_MIN_SHARE), 1.0)
        return min(wait_s, self.settings.batch_max_s * share)

    def _supports_removal(self, accusation: Accusation, gone: Removal) -> bool:
        """Whether an accusation supports a removal: it is about the same life, and an observer has signed it."""
        accused = (accusation.node_id, accusation.incarnation, accusation.life)
        is_about = accused == (gone.node_id, gone.incarnation, gone.life)
        accuser = accusation.accuser
        node_id = gone.node_id
        may_accuse = self.is_observer(accuser, node_id) or self.was_observer(accuser, node_id)
        return is_about and may_accuse and self.verifies(accusation)

    def _author_of(self, statement: Accusation | Left) -> Alive | None:
        name = statement.accuser if isinstance(statement, Accusation) else statement.node_id
        return self.view.members.get(name)

    # -- the difference between views ----------------------------------------------------------------------------------

    def body_from(self, digest: int) -> ViewUpdate:
        """Return the update that leads from the view with this digest to the current view."""
        body = self._updates.get(digest)
        if body is None:
            body = self._updates[digest] = self._difference(digest)
        return body

    def _difference(self, digest: int) -> ViewUpdate:
        old = self._history.get(digest)
        if old is None:
            # That view is not remembered, so send everything. The base 0 stands for the empty view.
            ends = tuple(gone for node_id, gone in self.gone.items() if node_id not in self.unverified)
            return ViewUpdate(0, self.view.digest, tuple(self.view.members.values()), ends)
        before = old.members
        after = self.view.members
        put = tuple(alive for node_id, alive in after.items() if before.get(node_id) is not alive)
        drop = tuple(self.gone[node_id] for node_id in before if node_id not in after and node_id in self.gone)
        return ViewUpdate(digest, self.view.digest, put, drop)

    def install(self, put: list[Alive], drop: list[Departure], body: ViewUpdate | None = None) -> ViewUpdate:
        """Switch to the next view, report the changes, and return the update that leads there.

        ``body`` is the update that another node has sent, if any. It is reused if it describes exactly this change.
        """
        old = self.view
        self.record_departures(drop)
        new = self._store.changed(old, put, [gone.node_id for gone in drop])
        self._notify_changes(old, put, drop)
        self._remember(old)
        # An earlier view can return, for example when the member that joined last leaves.
        self._history.pop(new.digest, None)
        self._replaced_at.pop(new.digest, None)
        self.view = new
        self.views += 1
        self.installed_at.append(self.now)
        if body is None or (body.base, body.digest) != (old.digest, new.digest):
            body = ViewUpdate(old.digest, new.digest, tuple(put), tuple(drop))
        self._updates = {old.digest: body}
        return body

    def _remember(self, old: View) -> None:
        self._history[old.digest] = old
        self._replaced_at[old.digest] = self.now
        if len(self._history) > HISTORY:
            oldest = next(iter(self._history))
            del self._history[oldest], self._replaced_at[oldest]

    def record_departures(self, ended: Iterable[Departure]) -> None:
        """Remember these departures, so that an old statement does not bring a node back."""
        for gone in ended:
            self.gone[gone.node_id] = gone
            self.gone_at[gone.node_id] = self.now
            self.unverified.pop(gone.node_id, None)

    def record_unverified(self, gone: Departure) -> None:
        """Remember a departure that this node cannot check because it is joining. It is not forwarded to newcomers.

        Otherwise newcomers would forward departures to each other, and never forget them.
        """
        self.record_departures([gone])
        self.unverified[gone.node_id] = None

    def forget_gone(self) -> None:
        """Forget departures after ``forget_after_s``; earlier if there are too many."""
        for node_id, at in list(self.gone_at.items()):
            if self.now - at >= self.settings.forget_after_s or len(self.gone) > MAX_MEMBERS:
                gone = self.gone.pop(node_id)
                del self.gone_at[node_id]
                stranger = self.strangers.get(node_id)
                if isinstance(gone, Left) and stranger is not None and stranger.incarnation <= gone.incarnation:
                    del self.strangers[node_id]
                self.unverified.pop(node_id, None)
                self.lost.pop(node_id, None)

    def _notify_changes(self, old: View, put: list[Alive], drop: list[Departure]) -> None:
        for gone in drop:
            self._notify_departure(old.members[gone.node_id], gone)
        for alive in put:
            self.lost.pop(alive.node_id, None)
            event_kind = self._event_kind(old.members.get(alive.node_id), alive)
            if event_kind is not None and alive.node_id != self.own.node_id:
                self.effects.append(NotifyMember(event_kind, alive))

    def _notify_departure(self, member: Alive, gone: Departure) -> None:
        """Report that a member was revoked, has left or has died. A dead one is remembered, since it may return."""
        if gone.node_id in self.excluded:
            self.effects.append(NotifyMember(MemberEventKind.LEFT, member, self.revocation_of(member.certificate)))
            return
        if isinstance(gone, Left):
            self.effects.append(NotifyMember(MemberEventKind.LEFT, member, "it shut down gracefully", has_ended=True))
            return
        self.lost[gone.node_id] = member
        self.strangers.pop(gone.node_id, None)
        accusers = len(gone.accusations)
        reason = f"{accusers} nodes receive no heartbeats from it" if accusers > 1 else "its heartbeats have stopped"
        has_ended = any(accusation.reason is AccusationReason.ENDED for accusation in gone.accusations)
        self.effects.append(NotifyMember(MemberEventKind.DIED, member, reason, has_ended=has_ended))

    def _event_kind(self, before: Alive | None, after: Alive) -> MemberEventKind | None:
        if before is None:
            gone = self.gone.get(after.node_id)
            is_same = gone is not None and gone.incarnation == after.incarnation
            return MemberEventKind.RECOVERED if is_same else MemberEventKind.JOINED
        if before.incarnation != after.incarnation:
            return MemberEventKind.RESTARTED
        return MemberEventKind.CHANGED if before.version != after.version else None

    # -- effects -------------------------------------------------------------------------------------------------------

    def contact_of(self, node_id: str) -> Contact | None:
        """Return a node's contact, if it is known.

        If a lost member was met again, its newer contact is used, because its addresses may have changed.
        """
        alive = self.view.members.get(node_id)
        if alive is None and node_id not in self.strangers:
            alive = self.lost.get(node_id)
        return alive.contact if alive is not None else self.strangers.get(node_id)

    def send(self, node_id: str, message: MembershipMessage) -> None:
        """Send to a node if its contact is known."""
        contact = self.contact_of(node_id)
        if contact is not None:
            self.send_to(contact, message)

    def meet(self, contact: Contact) -> None:
        """Remember the contact of a node that is not a member, so that it can be answered."""
        self.strangers.pop(contact.node_id, None)
        while len(self.strangers) >= MAX_STRANGERS:
            del self.strangers[next(iter(self.strangers))]
        self.strangers[contact.node_id] = contact

    def send_to(self, contact: Contact, message: MembershipMessage) -> None:
        if contact.node_id not in self.excluded:
            self.effects.append(SendToNode(contact, message))

    def report(self, kind: IncidentKind, *, source: str, reason: str) -> None:
        self.effects.append(ReportIncident(kind=kind, source=source, reason=reason))


# -- records: docs/spec/06-membership.md, section 7 --------------------------------------------------------------------

FOREVER: Final = float("inf")
HASH_BYTES: Final = 16
# At most this many records are requested at once, which limits the memory that they need.
MAX_ASKED: Final = 64
# At most this many members wait here for a record that is being fetched. Others are told that it is missing.
MAX_WAITING: Final = 16
# An answer is sent as soon as it reaches this size. A single record may be larger.
ANSWER_BYTES: Final = 1024 * 1024
# The timeout of a request for a record grows with each attempt.
REQUEST_TIMEOUT: Final = Backoff(2.0, 32.0)
# In a wide view, records are forwarded in batches at this interval while more are expected. A leader gets each changed
# record separately, and each would otherwise reach every member in a message of its own.
FORWARD_INTERVAL_S: Final = 0.2
# Unused records are deleted only once there are this many more records than known nodes.
PRUNE_SLACK: Final = 64
# The records of at most this many joining nodes are fetched before those nodes are members.
MAX_EXPECTED: Final = 1024
# Such an early fetch is abandoned after this many attempts.
EXPECTED_ATTEMPTS: Final = 2


def record_hash_of(record: bytes) -> bytes:
    """The hash of a record, as in its node's statement; empty for an empty record."""
    return hashlib.blake2b(record, digest_size=HASH_BYTES).digest() if record else b""


class MissingRecord(Struct):
    """A record that this node lacks and needs."""

    record_hash: bytes
    # This names the node that reported the record's hash.
    source: str
    attempt: int = 0
    # This names the node that was last asked for the record.
    asked: str = ""
    deadline: float = FOREVER
    # These members have requested the record from this node.
    waiting: dict[str, None] = field(default_factory=dict)


class RecordStore:
    """Holds the records of members, and fetches missing ones.

    Views contain only hashes. A node that learns a new hash asks the node that sent it, then the record's own node,
    then neighbours. The hash is signed, so any member may answer, and none needs to be trusted. A member that is itself
    waiting for the record forwards it on arrival. So a change crosses each link once, like the view that announced it.
    """

    def __init__(self, state: MembershipState, record: bytes) -> None:
        self.state = state
        # This maps each node's name to a (hash, record) pair.
        self.records: dict[str, tuple[bytes, bytes]] = {}
        # These records are missing. Each first waits in ``_queue``, and is in ``_asked`` while its request is open.
        self.wants: dict[str, MissingRecord] = {}
        self._queue: dict[str, None] = {}
        self._asked: dict[str, None] = {}
        # These nodes are joining, so their records are fetched in advance.
        self.expected: dict[str, None] = {}
        # This maps each waiting member to the (name, record) pairs that have arrived for it.
        self._to_forward: dict[str, list[tuple[str, bytes]]] = {}
        self._forward_at = -FOREVER
        self.due = FOREVER
        self.put_own(record)

    def get(self, node_id: str) -> bytes | None:
        """The member's current record, if it is here."""
        member = self.state.member(node_id)
        found = self.records.get(node_id)
        if found is None or member is None:
            return None
        record_hash, record = found
        return record if record_hash == member.record_hash else None

    def kind_of(self, alive: Alive) -> NodeKind | None:
        """The kind of a present or lost member, or None until its record has arrived."""
        record_hash, record = self.records.get(alive.node_id, (b"", b""))
        return kind_in(record) if record_hash == alive.record_hash else None

    def accepts_pauses(self, node_id: str) -> bool:
        """Whether a node understands ``Heartbeat.pause``. Ask only once ``kind_of`` has found its present record."""
        try:
            _, encoded = self.records[node_id]
            return known_record(encoded).is_revision_7
        except (KeyError, ProtocolViolation):
            return False

    def busy_limit_of(self, node_id: str) -> float:
        """A node's busy limit in seconds, or 0 if it serves no functions.

        A node whose latest record is missing may serve some: its first job can take the GIL before that is fetched.
        """
        try:
            _, encoded = self.records[node_id]
            record = known_record(encoded)
        except (KeyError, ProtocolViolation):
            return 0.0
        return record.busy_limit_s if record.serves_functions or node_id in self.wants else 0.0

    def put_own(self, record: bytes) -> None:
        """Set this node's own record. Raises ``InternalError`` if it is too large for the other nodes."""
        check(len(record) <= MAX_RECORD_BYTES, f"a record of {len(record)} bytes exceeds {MAX_RECORD_BYTES} bytes")
        if record:
            self.records[self.state.own.node_id] = (record_hash_of(record), record)

    # -- the view changed ----------------------------------------------------------------------------------------------

    def follow(self, put: Iterable[Alive], drop: Iterable[Departure], source: str) -> None:
        """Process a change of the view, received from ``source`` ("" if this node made it)."""
        for alive in put:
            self.expected.pop(alive.node_id, None)
        for gone in drop:
            self.wants.pop(gone.node_id, None)
            self._asked.pop(gone.node_id, None)
            if isinstance(gone, Left):
                self.records.pop(gone.node_id, None)
        for alive in put:
            self._require_record(alive, source)
        self._prune()

    def expect(self, alive: Alive, source: str) -> None:
        """Fetch the record of a joining node, reported by ``source``: all members will request it from this node."""
        node_id = alive.node_id
        if node_id not in self.state.view.members and node_id not in self.wants and alive.record_hash:
            while len(self.expected) >= MAX_EXPECTED:
                self._abandon(next(iter(self.expected)))
            self.expected[node_id] = None
            stored_hash, _ = self.records.get(node_id, (b"", b""))
            if stored_hash != alive.record_hash:
                self.wants[node_id] = MissingRecord(alive.record_hash, source)
                self._queue[node_id] = None

    def _abandon(self, node_id: str) -> None:
        for known in (self.expected, self.wants, self._asked, self._queue):
            known.pop(node_id, None)

    def _require_record(self, alive: Alive, source: str) -> None:
        """Report the record that a new statement names, or queue a request for it. Drop an outdated request."""
        node_id = alive.node_id
        want = self.wants.get(alive.node_id)
        if want is not None and want.record_hash != alive.record_hash:
            del self.wants[node_id]
            self._asked.pop(node_id, None)
            want = None
        if node_id == self.state.own.node_id or not alive.record_hash or want is not None:
            return
        stored_hash, record = self.records.get(node_id, (b"", b""))
        if stored_hash == alive.record_hash:
            self.state.effects.append(NotifyRecord(alive, record))
            return
        self.wants[node_id] = MissingRecord(alive.record_hash, source)
        self._queue[node_id] = None

    def _prune(self) -> None:
        known = (self.state.view.members, self.state.lost, self.expected)
        if len(self.records) > sum(map(len, known)) + PRUNE_SLACK:
            self.records = {
                name: entry for name, entry in self.records.items() if any(name in group for group in known)
            }

    # -- asking --------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Request wanted records, up to ``MAX_ASKED`` at once, with one message to each node that is asked."""
        if not self._queue:
            return
        asked: dict[str, list[tuple[str, bytes]]] = {}
        while self._queue and len(self._asked) < MAX_ASKED:
            node_id = next(iter(self._queue))
            del self._queue[node_id]
            want = self.wants.get(node_id)
            if want is None or node_id in self._asked:
                # The record is no longer needed, or a request for it is already open.
                continue
            self._asked[node_id] = None
            want.deadline = (
                self.state.now + REQUEST_TIMEOUT.pause_s(want.attempt + 1) * self.state.settings.timeout_scale
            )
            self.due = min(self.due, want.deadline)
            want.asked = self.choose_source(node_id, want)
            asked.setdefault(want.asked, []).append((node_id, want.record_hash))
        for target, requested in asked.items():
            self.state.send(target, RecordRequest(tuple(requested)))

    def choose_source(self, node_id: str, want: MissingRecord) -> str:
        """Choose whom to ask for a record: first the node that reported it, then its owner or a random neighbour."""
        state = self.state
        if want.attempt == 0 and want.source in state.view.members and want.source != state.own.node_id:
            return want.source
        if want.attempt == 0:
            asks_owner = True
        elif want.attempt == 1:
            # In a wide view a neighbour is asked before the owner, to which everybody would have to connect.
            asks_owner = state.view.is_small_mesh
        else:
            asks_owner = want.attempt % 2 == 1
        return node_id if asks_owner else state.random.choice(state.view.neighbours(state.own.node_id))

    def handle_timeout(self) -> None:
        """Forward the collected records, and request overdue ones from other nodes."""
        now = self.state.now
        self._forward()
        for node_id in [node_id for node_id in self._asked if self.wants[node_id].deadline <= now]:
            self._ask_another(node_id)
        self._update_due()

    def _ask_another(self, node_id: str) -> None:
        del self._asked[node_id]
        self.wants[node_id].attempt += 1
        if node_id in self.expected and self.wants[node_id].attempt >= EXPECTED_ATTEMPTS:
            self._abandon(node_id)
        else:
            self._queue[node_id] = None

    def _update_due(self) -> None:
        self.due = min((self.wants[node_id].deadline for node_id in self._asked), default=FOREVER)
        if self._to_forward:
            self.due = min(self.due, self._forward_at)

    # -- messages ------------------------------------------------------------------------------------------------------

    def on_request(self, sender: str, request: RecordRequest) -> None:
        """Send the requested records that are here now, and those being fetched later. Report the others as missing."""
        answer: list[tuple[str, bytes]] = []
        for node_id, record_hash in request.requested:
            want = self.wants.get(node_id)
            found_hash, found = self.records.get(node_id, (b"", b""))
            if found_hash == record_hash:
                answer.append((node_id, found))
            elif want is not None and want.record_hash == record_hash and self.may_wait(sender, want):
                want.waiting[sender] = None
            else:
                answer.append((node_id, b""))
        self._send(sender, answer)

    def _send(self, to: str, records: list[tuple[str, bytes]]) -> None:
        answer: list[tuple[str, bytes]] = []
        size = 0
        for node_id, record in records:
            answer.append((node_id, record))
            size += len(record)
            if size >= ANSWER_BYTES or len(answer) >= MAX_ASKED:
                self.state.send(to, Records(tuple(answer)))
                answer = []
                size = 0
        if answer:
            self.state.send(to, Records(tuple(answer)))

    @staticmethod
    def may_wait(sender: str, want: MissingRecord) -> bool:
        """Whether the sender may wait for a record that is being fetched: two nodes must not wait for each other."""
        return sender != want.asked and len(want.waiting) < MAX_WAITING

    def on_records(self, message: Records) -> None:
        """Store the wanted records whose hash is the one that their node signed."""
        for node_id, record in message.records:
            want = self.wants.get(node_id)
            if want is None:
                continue
            if self.is_sound(want.record_hash, record):
                self._store_fetched(node_id, want, record)
                for waiting in want.waiting:
                    self._to_forward.setdefault(waiting, []).append((node_id, record))
            elif node_id in self._asked and want.attempt < 2:
                # Only the first two failures are retried at once. Later attempts wait for the growing timeout.
                self._ask_another(node_id)
        self._forward()
        self._update_due()

    def _forward(self) -> None:
        """Forward fetched records to the members that wait for them.

        In a wide view, a member that waits for further records gets a batch only once per ``FORWARD_INTERVAL_S``.
        """
        if not self._to_forward:
            return
        state = self.state
        incomplete: set[str] = set()
        if state.now >= self._forward_at or state.view.is_small_mesh:
            self._forward_at = state.now + FORWARD_INTERVAL_S * state.settings.timeout_scale
        else:
            incomplete.update(*(self.wants[node_id].waiting for node_id in self._asked))
        for member in [member for member in self._to_forward if member not in incomplete]:
            self._send(member, self._to_forward.pop(member))

    def is_sound(self, record_hash: bytes, record: bytes) -> bool:
        """Whether the record has the hash that its node signed."""
        return record_hash_of(record) == record_hash

    def _store_fetched(self, node_id: str, want: MissingRecord, record: bytes) -> None:
        del self.wants[node_id]
        self._asked.pop(node_id, None)
        self.records[node_id] = (want.record_hash, record)
        member = self.state.member(node_id)
        # The record of a joining node is reported later, when that node becomes a member.
        if member is not None and node_id not in self.expected:
            self.state.effects.append(NotifyRecord(member, record))


# -- spreading views ---------------------------------------------------------------------------------------------------

# A change of up to this many statements is pushed. A larger one is only announced, and sent on request.
MAX_PUSHED: Final = 4
PULL_RETRY_S: Final = 1.0
# A node that still has a view this long after its replacement has missed a change, or has returned to that view.
LAG_S: Final = 2.0
# Such a node is sent up to this many statements. A larger difference is only announced.
MAX_CATCH_UP: Final = 64


class ViewExchange:
    """Spreads new views: pushes small changes, announces large ones, and requests what this node has missed."""

    def __init__(self, state: MembershipState) -> None:
        self.state = state
        self._pulled_at = -FOREVER
        # This holds the digest of the view that was requested last.
        self._pulled: int | None = None

    def announce(self, body: ViewUpdate, before: View, source: str) -> None:
        """Send the view just installed to the neighbours, including those of the last view.

        The node that made the view sends it to all its neighbours. Other nodes forward it along the rings: where all
        nodes are neighbours, it would otherwise be sent n times n times.
        """
        state = self.state
        own_id = self.state.own.node_id
        if source:
            audience = state.view.ring_neighbours(own_id) + before.ring_neighbours(own_id)
        else:
            audience = state.view.neighbours(own_id) + before.neighbours(own_id)
        is_small = len(body.alive) + len(body.gone) <= MAX_PUSHED
        digest = state.view.digest
        size = len(state.view)
        for_members: ViewUpdate | ViewNotice = body if is_small else ViewNotice(digest, size)
        for_newcomers = Hello(state.own, digest, size)
        self._pulled = None
        for node_id in dict.fromkeys((*audience, *state.beside)):
            if node_id != source and node_id in state.view.members and node_id not in state.unconnected:
                state.send(node_id, for_members if node_id in before.members else for_newcomers)

    def process_digest(self, sender: str, digest: int) -> None:
        """Process the digest of another node's view: request the view, unless it is known or requested already."""
        state = self.state
        if state.knows(digest):
            self._catch_up(sender, digest)
            return
        self._pull(sender, digest)

    def process_notice(self, sender: str, digest: int) -> None:
        """Process an announced view. It may equal an earlier one, if the members that joined since have left."""
        if not self.state.knows(digest) or self.state.age_of(digest) > LAG_S:
            self._pull(sender, digest)

    def handle_stale_view(self, sender: str, digest: int) -> None:
        """Announce this node's view to a member whose requested view contained nothing new.

        The member is behind, with a view that this node never had. In a wide view, the member's own neighbours may be
        unable to update it, because it accepts no connections from members that it does not know.
        """
        state = self.state
        if digest == self._pulled and sender in state.view.members:
            state.send(sender, ViewNotice(state.view.digest, len(state.view)))

    def _catch_up(self, sender: str, digest: int) -> None:
        """Send the missing changes to a member that still has one of this node's earlier views.

        Waiting for its request is not enough: if each node remembers the other's view, neither requests it.
        """
        state = self.state
        if sender not in state.view.members or state.age_of(digest) <= LAG_S:
            return
        body = state.body_from(digest)
        is_small = len(body.alive) + len(body.gone) <= MAX_CATCH_UP
        state.send(sender, body if is_small else ViewNotice(state.view.digest, len(state.view)))

    def _pull(self, sender: str, digest: int) -> None:
        state = self.state
        if state.contact_of(sender) is None:
            # The sender cannot be asked, so do not wait for its answer.
            return
        # A node that is alone requests each new view at once, because its request to join gets no other answer.
        is_alone = len(state.view) == 1
        if self._pulled == digest:
            retry_s = PULL_RETRY_S
        elif is_alone:
            retry_s = 0.0
        else:
            retry_s = PULL_RETRY_S / 4
        if self._pulled is not None and state.now - self._pulled_at < retry_s * state.settings.timeout_scale:
            return
        self._pulled = digest
        self._pulled_at = state.now
        is_member = sender in state.view.members
        # A node that is alone has not put its latest statement into its view, and must still be recognised as alone.
        own_digest = state.own.token if is_alone and not is_member else state.view.digest
        state.send(sender, ViewRequest(own_digest, None if is_member else state.own))

    def answer(self, pull: ViewRequest) -> ViewUpdate | None:
        """The update that the sender of the request needs, if any."""
        return None if pull.digest == self.state.view.digest else self.state.body_from(pull.digest)
