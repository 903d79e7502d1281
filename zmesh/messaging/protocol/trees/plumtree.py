"""Broadcast trees, for a mesh too large for every node to subscribe to all others (docs/design/08-broadcast-trees.md).

The algorithm is Plumtree: J. Leitao, J. Pereira, L. Rodrigues, Epidemic Broadcast Trees, SRDS 2007. There are two
changes: each origin has its own tree, and its messages are numbered, so that one position describes which of them a
node has.

An *origin* is a node that broadcasts. A node's *position* for an origin is the number of the next message that it
expects. Each node *pushes* an origin's frames to its children in the tree, and only *announces* its position to its
other neighbours. ``Graft`` adds an edge to the tree, and ``Prune`` removes one.

Each node *holds* recent frames, so that it can send them to a neighbour that has missed them. A small mesh broadcasts
by PUB/SUB instead of trees, and ``adopt`` carries the positions over from there.

``Plumtree`` is the protocol. ``overlay.py`` chooses the neighbours: the members next to this node on some hash rings.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, field

from zmesh.base.records import Name

# A message has at most one position for each origin that a node may know, and one for the node itself.
MAX_POSITIONS: Final = 20_001
MAX_HOPS = 255  # Larger hop counts are capped at this.
MAX_SENT_HOPS: Final = 1000  # A message with more hops is invalid. The receiver caps valid counts at ``MAX_HOPS``.

_Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Position = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]


# Messages. All but ``Gossip`` are sent as MessagePack arrays of their tag and fields (docs/spec/08-broadcast-trees.md).


class BroadcastFrame(Struct, frozen=True):
    """``count`` messages that one incarnation of an origin has published together, numbered from ``first``."""

    origin: str
    incarnation: int
    first: int
    count: int
    size: int  # The unit is bytes.
    data: Any  # Nodes forward the origin's data unchanged.

    @property
    def end(self) -> int:
        return self.first + self.count


class Gossip(Struct, frozen=True):
    """A frame pushed down the tree of its origin. ``hops`` counts the links it has taken, including this one."""

    frame: BroadcastFrame
    hops: int


class OriginPosition(Struct, array_like=True, frozen=True):
    """The sender has all messages of an origin below ``position``, received over ``hops`` links."""

    origin: Name
    incarnation: _Number
    position: _Position
    hops: Annotated[int, Meta(ge=0, le=MAX_SENT_HOPS)]


class PositionsKind(enum.Enum):
    """Why positions are sent, and whether the sender is *new* (it has just started) or *established*.

    A new node skips what was broadcast before it joined. Only an established node can tell it how much that is.

        purpose                         from an established node    from a new node
        greeting on a new link          HELLO                       STRANGER
        reply to a greeting             ANSWER                      UPDATE
        announcement of more frames     UPDATE                      UPDATE
    """

    HELLO = 0
    ANSWER = 1
    UPDATE = 2
    STRANGER = 3


GREETINGS: Final = (PositionsKind.HELLO, PositionsKind.STRANGER)
# These kinds make a new receiver skip all earlier broadcasts.
SKIPPING_KINDS: Final = (PositionsKind.HELLO, PositionsKind.ANSWER)


class Positions(Struct, array_like=True, frozen=True, tag=1):
    """The sender's positions."""

    kind: PositionsKind
    entries: Annotated[tuple[OriginPosition, ...], Meta(max_length=MAX_POSITIONS)]


class Graft(Struct, array_like=True, frozen=True, tag=2):
    """Ask a neighbour to push this origin's frames from ``position`` on."""

    origin: Name
    incarnation: _Number
    position: _Position


class Prune(Struct, array_like=True, frozen=True, tag=3):
    """Ask a neighbour to announce this origin's frames instead of pushing them: another neighbour pushes them."""

    origin: Name
    incarnation: _Number


class Gone(Struct, array_like=True, frozen=True, tag=4):
    """Answer a late Graft: the sender holds no frames below ``position`` any more."""

    origin: Name
    incarnation: _Number
    position: _Position


TreeMessage = Gossip | Positions | Graft | Prune | Gone


# -- effects -----------------------------------------------------------------------------------------------------------


class SendTo(Struct, frozen=True):
    """Send a message to a neighbour."""

    neighbour: str
    message: TreeMessage


class DeliverBroadcast(Struct, frozen=True):
    """Deliver this frame to the local agents: it is the next one of its origin."""

    frame: BroadcastFrame


class LostBroadcasts(Struct, frozen=True):
    """``count`` messages of an origin, from ``first`` on, will never be delivered here: no neighbour holds them."""

    origin: str
    incarnation: int
    first: int
    count: int


TreeEffect = SendTo | DeliverBroadcast | LostBroadcasts


# -- what all trees share ----------------------------------------------------------------------------------------------


class TreeSettings(Struct, frozen=True):
    """Times and limits. Each node may choose its own."""

    # New positions are collected for this long before they are announced.
    announce_delay_s: float = 0.1
    # An announced frame has this long to arrive through the tree before it is requested.
    graft_wait_s: float = 0.2
    # If that request has no answer after this time, another neighbour is asked.
    graft_retry_s: float = 0.5
    # A new node waits this long for the positions of a node that was in the mesh before it. If none arrive, it
    # concludes that all nodes have just started.
    settle_s: float = 2.0
    # A neighbour replaces the parent only if that saves at least this many hops.
    shortcut_hops: int = 2
    # Frames are held for this long, so that a node that was disconnected can still request them.
    hold_s: float = 60.0
    origin_hold_bytes: int = 4 * 1024 * 1024
    origin_hold_frames: int = 512
    # The held frames of all origins together may have this size.
    hold_bytes: int = 32 * 1024 * 1024
    # The limit is twice the size of the largest mesh.
    max_origins: int = 20_000


class Neighbours:
    """The set of this node's neighbours, which also collects the effects of the current input.

    A neighbour is active, or paused because it does not read its messages. Messages to a paused one are dropped.
    """

    def __init__(self) -> None:
        self._is_active: dict[str, bool] = {}
        self._effects: list[TreeEffect] = []

    def __contains__(self, name: object) -> bool:
        return name in self._is_active

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._is_active)

    def add(self, name: str) -> None:
        """Add a neighbour, or resume it."""
        self._is_active[name] = True

    def drop(self, name: str) -> bool:
        """Remove a neighbour. Returns whether it was one."""
        return self._is_active.pop(name, None) is not None

    def is_active(self, name: str) -> bool:
        """Whether this is a neighbour that is not paused."""
        return self._is_active.get(name, False)

    def pause(self, name: str) -> bool:
        """Send nothing more to a neighbour. Returns whether it was active before."""
        was_active = self.is_active(name)
        if was_active:
            self._is_active[name] = False
        return was_active

    def send(self, name: str, message: TreeMessage) -> None:
        if self._is_active.get(name):
            self._effects.append(SendTo(name, message))

    def add_effect(self, effect: TreeEffect) -> None:
        """Add an effect other than a message."""
        self._effects.append(effect)

    def take_effects(self) -> list[TreeEffect]:
        """The effects since the last call, in order."""
        effects = self._effects
        self._effects = []
        return effects


# -- one origin --------------------------------------------------------------------------------------------------------


class _Reported(Struct, frozen=True, gc=False):
    """A neighbour has all messages of an origin below ``position``, and is ``hops`` links away from the origin."""

    position: int
    hops: int


_NOTHING_REPORTED: Final = _Reported(0, 0)


class OriginTree(Struct, eq=False):
    """The tree of one origin, from this node's view: its parent, its children, and this node's position."""

    origin: str
    incarnation: int
    # This is the number of the next message. Earlier ones were delivered or counted as lost.
    expected: int
    # The last frame has crossed this many links.
    hops: int = 0
    # The parent pushes frames to this node, which pushes them to its children ("eager peers" in the paper).
    parent: str | None = None
    children: dict[str, None] = {}
    # If true, the next frame goes to all neighbours, which builds the tree.
    floods_next_frame: bool = False
    # These neighbours were sent a Prune, but may not have received it yet.
    pruned: dict[str, None] = {}
    # This has what each neighbour has last reported about this origin.
    reports: dict[str, _Reported] = {}
    # Maps a neighbour to the number below which it holds no frames.
    gone_below: dict[str, int] = {}
    # This neighbour was sent the last Graft, and has until ``answer_due_at`` to answer.
    last_grafted: str | None = None
    answer_due_at: float = 0.0
    held: deque[BroadcastFrame] = field(default_factory=deque)
    held_bytes: int = 0

    def restart(self, incarnation: int) -> None:
        """Continue as a later incarnation of the same node."""
        self.incarnation = incarnation
        self.floods_next_frame = True
        self.reports.clear()

    @property
    def known_end(self) -> int:
        """The highest position that a neighbour has reported."""
        return max((reported.position for reported in self.reports.values()), default=0)

    @property
    def oldest_held(self) -> int:
        """All frames from this number on are held."""
        return self.held[0].first if self.held else self.expected

    @property
    def position(self) -> OriginPosition:
        return OriginPosition(self.origin, self.incarnation, self.expected, self.hops)

    def forget(self, neighbour: str) -> None:
        """Remove a neighbour that is gone, or has started again."""
        self.children.pop(neighbour, None)
        self.pruned.pop(neighbour, None)
        self.reports.pop(neighbour, None)
        self.gone_below.pop(neighbour, None)
        if self.last_grafted == neighbour:
            self.last_grafted = None
            self.answer_due_at = 0.0
        if self.parent == neighbour:
            self.parent = None

    def is_behind(self, neighbour: str) -> bool:
        """Whether to announce the position: the neighbour is no child, and has not reported at least the same one."""
        return (
            neighbour not in self.children and self.reports.get(neighbour, _NOTHING_REPORTED).position < self.expected
        )

    def candidates(self) -> list[str]:
        """The neighbours that may hold the missing messages, the nearest to the origin first."""
        found = [
            (reported.hops, order, name)
            for order, (name, reported) in enumerate(self.reports.items())
            if reported.position > self.expected and self.gone_below.get(name, 0) <= self.expected
        ]
        return [name for _, _, name in sorted(found)]


# -- frames held for nodes that were cut off ---------------------------------------------------------------------------


class _FrameExpiry(Struct):
    """The frame of ``tree`` that begins at number ``first`` is held until ``expires_at``."""

    expires_at: float
    tree: OriginTree
    first: int


class HeldFrames:
    """The last frames of all origins. Their number, size and age are limited; the oldest are dropped first."""

    def __init__(self, settings: TreeSettings) -> None:
        self._settings = settings
        self._order: deque[_FrameExpiry] = deque()
        self.held_bytes = 0

    def add(self, now: float, tree: OriginTree, frame: BroadcastFrame) -> None:
        """Add a frame, and drop the oldest ones beyond the limits."""
        settings = self._settings
        tree.held.append(frame)
        tree.held_bytes += frame.size
        self.held_bytes += frame.size
        self._order.append(_FrameExpiry(now + settings.hold_s, tree, frame.first))
        while tree.held_bytes > settings.origin_hold_bytes or len(tree.held) > settings.origin_hold_frames:
            self._drop_oldest(tree)
        self.trim(now)

    def trim(self, now: float) -> None:
        """Drop frames that are too old, or beyond the total limit."""
        order = self._order
        limit = self._settings.hold_bytes
        while order and (self.held_bytes > limit or order[0].expires_at <= now):
            oldest = order.popleft()
            tree = oldest.tree
            # The limits of its origin may have dropped the frame already.
            if tree.held and tree.held[0].first == oldest.first:
                self._drop_oldest(tree)

    def clear(self, tree: OriginTree) -> None:
        """Drop all frames of one origin."""
        self.held_bytes -= tree.held_bytes
        tree.held.clear()
        tree.held_bytes = 0

    def next_deadline(self) -> float | None:
        return self._order[0].expires_at if self._order else None

    def _drop_oldest(self, tree: OriginTree) -> None:
        size = tree.held.popleft().size
        tree.held_bytes -= size
        self.held_bytes -= size


# -- announcing and requesting missing frames --------------------------------------------------------------------------


class Announcer:
    """Collects new positions for ``delay_s``, so that each neighbour gets them in one message."""

    def __init__(self, neighbours: Neighbours, delay_s: float) -> None:
        self._neighbours = neighbours
        self._delay_s = delay_s
        # At this time, a tree's new position is announced to the neighbours that are not children.
        self._announce_at: dict[OriginTree, float] = {}

    def schedule(self, now: float, tree: OriginTree) -> None:
        """Record that a tree has a new position to announce."""
        self._announce_at.setdefault(tree, now + self._delay_s)

    def cancel(self, tree: OriginTree) -> None:
        self._announce_at.pop(tree, None)

    def handle_timeout(self, now: float) -> None:
        """Announce new positions to neighbours that are not children and have not reported them themselves."""
        due = [tree for tree, at in self._announce_at.items() if at <= now]
        for tree in due:
            self.cancel(tree)
        if due:
            for neighbour in self._neighbours.names:
                self.announce_to(neighbour, due)

    def next_deadline(self) -> float | None:
        return min(self._announce_at.values(), default=None)

    def announce_to(self, neighbour: str, due: list[OriginTree]) -> None:
        changes = tuple(tree.position for tree in due if tree.is_behind(neighbour))
        if changes:
            self._neighbours.send(neighbour, Positions(PositionsKind.UPDATE, changes))


class TreeRepair:
    """Builds and repairs the trees by Prune and Graft.

    A duplicate frame shows a redundant edge, which is pruned. An announced frame that does not arrive in time shows a
    missing edge: the announcer is grafted, becomes the parent, and sends the missing frames.

    For example, this node expects message 5, and neighbour A announces position 9:

    1. ``handle_announcement`` gives the parent ``graft_wait_s`` to push messages 5 to 8.
    2. They do not arrive, so ``ask`` sends A ``Graft(5)``. Without an answer, it asks again after ``graft_retry_s``.
    3. A answers ``Gone(7)``, so ``ask`` tries the other neighbours that are ahead.
    4. If none holds anything older, ``give_up`` counts 5 and 6 as lost, and ``ask`` requests the rest by ``Graft(7)``.
    """

    def __init__(self, neighbours: Neighbours, hold: HeldFrames, announcer: Announcer, settings: TreeSettings) -> None:
        self._neighbours = neighbours
        self._held_frames = hold
        self._announcer = announcer
        self._settings = settings
        # At this time, a tree's announced messages are requested if they have still not arrived.
        self._ask_at: dict[OriginTree, float] = {}

    def prune(self, tree: OriginTree, neighbour: str) -> None:
        """Tell a neighbour not to push this origin's frames."""
        if self._neighbours.is_active(neighbour):
            tree.pruned[neighbour] = None
            tree.children.pop(neighbour, None)
            self._neighbours.send(neighbour, Prune(tree.origin, tree.incarnation))

    def graft(self, now: float, tree: OriginTree, neighbour: str) -> None:
        """Ask a neighbour to push this origin's frames, beginning with the first missing one."""
        tree.last_grafted = neighbour
        tree.answer_due_at = now + self._settings.graft_retry_s
        tree.pruned.pop(neighbour, None)
        tree.children.pop(neighbour, None)
        self._neighbours.send(neighbour, Graft(tree.origin, tree.incarnation, tree.expected))
        self.wait_until(tree, tree.answer_due_at)

    def fill_gap(self, now: float, tree: OriginTree, sender: str) -> None:
        """Request the frames before one that was pushed too early: the sender has them, or will answer Gone."""
        is_answer_pending = tree.last_grafted == sender and now < tree.answer_due_at
        if not is_answer_pending:
            self.graft(now, tree, sender)

    def update_timer(self, now: float, tree: OriginTree) -> None:
        """Update the timer after messages were received or given up."""
        if tree.known_end > tree.expected:
            self.wait_until(tree, now + self._settings.graft_wait_s)
        else:
            self.cancel(tree)

    def handle_announcement(self, now: float, tree: OriginTree) -> None:
        """React to a neighbour with messages that are missing here. If there is a parent, it may still push them."""
        if tree.parent is None and now >= tree.answer_due_at:
            self.ask(now, tree)
        elif tree not in self._ask_at:
            self.wait_until(tree, now + self._settings.graft_wait_s)

    def try_shortcut(self, now: float, tree: OriginTree, neighbour: str, hops: int) -> None:
        """Consider a neighbour with the same position. If it is much nearer to the origin, it becomes the parent."""
        parent = tree.parent
        saved_hops = tree.hops - (hops + 1)
        if parent is not None and parent != neighbour and saved_hops >= self._settings.shortcut_hops:
            self.prune(tree, parent)
            self.graft(now, tree, neighbour)
            tree.parent = neighbour
            self.update_timer(now, tree)

    def replace_parent(self, now: float, tree: OriginTree) -> None:
        """Replace a lost parent.

        The new one must be no further from the origin than this node, so that it is not a descendant.
        """
        if tree.candidates():
            self.ask(now, tree)
            return
        near = [(reported.hops, name) for name, reported in tree.reports.items() if reported.hops <= tree.hops]
        if near:
            _, nearest = min(near)
            self.graft(now, tree, nearest)

    def ask(self, now: float, tree: OriginTree) -> None:
        """Request missing messages from the best neighbour. If none holds them any more, count them as lost."""
        candidates = tree.candidates()
        if not candidates and tree.known_end > tree.expected:
            # Every neighbour that is ahead has answered ``Gone``. They may still hold later messages.
            self.give_up(now, tree)
            candidates = tree.candidates()
        if not candidates:
            self.update_timer(now, tree)
            return
        # Prefer a neighbour that is active, and that was not asked last time.
        active = [name for name in candidates if self._neighbours.is_active(name)]
        others = [name for name in active if name != tree.last_grafted]
        preferred = others or active or candidates
        self.graft(now, tree, preferred[0])

    def handle_timeout(self, now: float) -> None:
        """Request announced messages that have not arrived."""
        for tree in [tree for tree, at in self._ask_at.items() if at <= now]:
            self.ask(now, tree)

    def next_deadline(self) -> float | None:
        return min(self._ask_at.values(), default=None)

    def wait_until(self, tree: OriginTree, until: float) -> None:
        self._ask_at[tree] = until

    def cancel(self, tree: OriginTree) -> None:
        self._ask_at.pop(tree, None)

    def give_up(self, now: float, tree: OriginTree) -> None:
        """Count the missing messages as lost, up to the oldest one that a neighbour still holds."""
        oldest = min(position for position in tree.gone_below.values() if position > tree.expected)
        self._neighbours.add_effect(
            LostBroadcasts(tree.origin, tree.incarnation, tree.expected, oldest - tree.expected)
        )
        # The held frames must not have a gap.
        self._held_frames.clear(tree)
        tree.expected = oldest
        self._announcer.schedule(now, tree)


# -- all origins -------------------------------------------------------------------------------------------------------


class OriginTrees:
    """The trees of all origins, including this node. Each origin has one, for its latest incarnation."""

    def __init__(self, own: OriginTree, hold: HeldFrames, announcer: Announcer, repair: TreeRepair, limit: int) -> None:
        self._own = own
        self._held_frames = hold
        self._announcer = announcer
        self._repair = repair
        self._limit = limit
        self._by_origin: dict[str, OriginTree] = {own.origin: own}

    def __iter__(self) -> Iterator[OriginTree]:
        return iter(self._by_origin.values())

    def of(self, origin: str) -> OriginTree | None:
        """The tree of an origin's latest incarnation."""
        return self._by_origin.get(origin)

    def known(self, origin: str, incarnation: int) -> OriginTree | None:
        """The tree of this incarnation, or None if the origin's tree belongs to another one."""
        tree = self._by_origin.get(origin)
        return tree if tree is not None and tree.incarnation == incarnation else None

    def is_newer(self, origin: str, incarnation: int) -> bool:
        """Whether this incarnation is newer than the known one."""
        tree = self._by_origin.get(origin)
        return tree is None or (tree.incarnation < incarnation and tree is not self._own)

    def begin(self, origin: str, incarnation: int, position: int, children: Iterable[str]) -> OriginTree | None:
        """Replace an origin's known incarnation by a new one. Returns None if there are too many origins."""
        before = self._by_origin.get(origin)
        if before is not None:
            self.end(before)
        elif len(self._by_origin) >= self._limit:
            return None
        tree = self._by_origin[origin] = OriginTree(origin, incarnation, position, children=dict.fromkeys(children))
        return tree

    def end(self, tree: OriginTree) -> None:
        self._held_frames.clear(tree)
        self._announcer.cancel(tree)
        self._repair.cancel(tree)
        del self._by_origin[tree.origin]

    def adopt(self, origin: str, incarnation: int, position: int) -> None:
        """Record that messages below ``position`` were received by PUB/SUB."""
        known = self.known(origin, incarnation)
        if self.is_newer(origin, incarnation):
            begun = self.begin(origin, incarnation, position, children=())
            if begun is not None:
                begun.floods_next_frame = True
        elif known is not None and position > known.expected:
            # The held frames must not have a gap.
            self._held_frames.clear(known)
            known.expected = position

    def positions(self) -> tuple[OriginPosition, ...]:
        """Return this node's position for each origin that is known to have broadcast anything."""
        return tuple(tree.position for tree in self if tree.expected > 1)

    def remove_neighbour(self, neighbour: str) -> list[OriginTree]:
        """Remove a neighbour from all trees. Returns the trees in which it was the parent."""
        orphans = [tree for tree in self if tree.parent == neighbour]
        for tree in self:
            tree.forget(neighbour)
        return orphans


# -- the protocol ------------------------------------------------------------------------------------------------------


class Plumtree:
    """The protocol of one node. Each input returns effects, to be carried out in order.

    Frames are pushed to the children in the origin's tree, announced to the other neighbours, and requested where they
    are missing. The first frame of an origin goes to all neighbours. A node answers a second copy with ``Prune``, so
    that a tree remains.

    ``SendTo`` needs links that keep order and lose nothing while both nodes live. If a link restarts, ``add`` its
    neighbour again. Messages of nodes that are not neighbours are ignored.
    """

    # Tests replace these classes, to show that each of their rules is needed.
    announcer_class = Announcer
    hold_class = HeldFrames
    repair_class = TreeRepair

    def __init__(self, node_id: str, incarnation: int, settings: TreeSettings | None = None) -> None:
        self.node_id = node_id
        self.settings = settings or TreeSettings()
        self.own = OriginTree(node_id, incarnation, expected=1, floods_next_frame=True)
        self.dropped_duplicates = 0
        # This node is new until an established one has sent its positions (see ``PositionsKind``), or until
        # ``_new_until``, which the first message from a neighbour sets.
        self.is_new = True
        self._new_until: float | None = None
        self.neighbours = Neighbours()
        self._held_frames = self.hold_class(self.settings)
        self._announcer = self.announcer_class(self.neighbours, self.settings.announce_delay_s)
        self._repair = self.repair_class(self.neighbours, self._held_frames, self._announcer, self.settings)
        self.trees = OriginTrees(self.own, self._held_frames, self._announcer, self._repair, self.settings.max_origins)

    @property
    def held_bytes(self) -> int:
        return self._held_frames.held_bytes

    def position_of(self, origin: str, incarnation: int) -> int:
        """The number of the next message expected of that incarnation; 0 if the incarnation is unknown."""
        tree = self.trees.known(origin, incarnation)
        return tree.expected if tree is not None else 0

    # -- neighbours ----------------------------------------------------------------------------------------------------

    def add(self, now: float, neighbour: str, *, is_greeting: bool = True) -> list[TreeEffect]:
        """Add a neighbour with a new link. With ``is_greeting`` it is sent this node's positions."""
        self._drop(now, neighbour)
        self.neighbours.add(neighbour)
        kind = PositionsKind.STRANGER if self.is_new else PositionsKind.HELLO
        if is_greeting:
            self.neighbours.send(neighbour, Positions(kind, self.trees.positions()))
        return self.neighbours.take_effects()

    def remove(self, now: float, neighbour: str) -> list[TreeEffect]:
        self._drop(now, neighbour)
        return self.neighbours.take_effects()

    def pause(self, neighbour: str) -> None:
        """Send nothing more to a neighbour that does not read its messages."""
        if self.neighbours.pause(neighbour):
            for tree in self.trees:
                tree.children.pop(neighbour, None)
                tree.pruned.pop(neighbour, None)
                tree.reports.pop(neighbour, None)

    def resume(self, neighbour: str) -> list[TreeEffect]:
        """Continue with a neighbour that has room again. It gets all positions, and requests what it lacks."""
        if neighbour in self.neighbours and not self.neighbours.is_active(neighbour):
            self.neighbours.add(neighbour)
            self.neighbours.send(neighbour, Positions(PositionsKind.UPDATE, self.trees.positions()))
        return self.neighbours.take_effects()

    def _drop(self, now: float, neighbour: str) -> None:
        if self.neighbours.drop(neighbour):
            orphans = self.trees.remove_neighbour(neighbour)
            self._replace_parents(now, orphans)

    def _replace_parents(self, now: float, orphans: list[OriginTree]) -> None:
        for tree in orphans:
            self._repair.replace_parent(now, tree)

    # -- origins -------------------------------------------------------------------------------------------------------

    def forget(self, origin: str) -> list[TreeEffect]:
        """Forget an origin that is permanently gone."""
        tree = self.trees.of(origin)
        if tree is not None and tree is not self.own:
            self._end_and_report_losses(tree)
        return self.neighbours.take_effects()

    def adopt(self, origin: str, incarnation: int, position: int) -> None:
        """Record that messages below ``position`` were received by PUB/SUB, so this node is not new."""
        self.is_new = False
        self.trees.adopt(origin, incarnation, position)

    def mark_established(self) -> None:
        """Record that this node is not new: it skips no messages of the origins that it learns of."""
        self.is_new = False

    def _find_or_begin_tree(self, origin: str, incarnation: int, sender: str) -> OriginTree | None:
        """Return the tree for a message of ``sender``; None for an earlier incarnation, or an origin beyond the limit.

        A later incarnation ends the origin's tree, and begins one in which all other neighbours are children.
        """
        if self.trees.is_newer(origin, incarnation):
            before = self.trees.of(origin)
            if before is not None:
                self._end_and_report_losses(before)
            others = (name for name in self.neighbours.names if name != sender)
            return self.trees.begin(origin, incarnation, position=1, children=others)
        return self.trees.known(origin, incarnation)

    def _end_and_report_losses(self, tree: OriginTree) -> None:
        """End an incarnation: its missing messages are lost."""
        missing = tree.known_end - tree.expected
        if missing > 0:
            self.neighbours.add_effect(LostBroadcasts(tree.origin, tree.incarnation, tree.expected, missing))
        self.trees.end(tree)

    def set_incarnation(self, incarnation: int) -> None:
        """Give this node a new incarnation. Other nodes see another origin, but the numbers continue."""
        self._held_frames.clear(self.own)
        self.own.restart(incarnation)

    # -- frames --------------------------------------------------------------------------------------------------------

    def publish(self, now: float, count: int, size: int, data: Any) -> list[TreeEffect]:
        """Publish ``count`` messages. The driver delivers them to the local agents."""
        own = self.own
        frame = BroadcastFrame(self.node_id, own.incarnation, own.expected, count, size, data)
        self._accept(now, own, frame, hops=0, sender=None)
        return self.neighbours.take_effects()

    def receive(self, now: float, sender: str, message: TreeMessage) -> list[TreeEffect]:
        """Process a message from a neighbour. Messages from other nodes are ignored."""
        if sender in self.neighbours:
            if self._new_until is None:
                self._new_until = now + self.settings.settle_s
            _RECEIVERS[type(message)](self, now, sender, message)
        return self.neighbours.take_effects()

    def _receive_gossip(self, now: float, sender: str, gossip: Gossip) -> None:
        """Handle a pushed frame: prune the sender of a duplicate, repair a gap, or deliver and forward the frame."""
        frame = gossip.frame
        hops = min(gossip.hops, MAX_HOPS)
        tree = self._find_or_begin_tree(frame.origin, frame.incarnation, sender)
        if tree is None or tree is self.own:
            return
        if frame.end > tree.reports.get(sender, _NOTHING_REPORTED).position:
            tree.reports[sender] = _Reported(frame.end, hops - 1)
        if frame.first < tree.expected:
            self.dropped_duplicates += 1
            if sender != tree.parent and sender not in tree.pruned:
                self._repair.prune(tree, sender)
        elif frame.first > tree.expected:
            self._repair.fill_gap(now, tree, sender)
        else:
            self.neighbours.add_effect(DeliverBroadcast(frame))
            # The first neighbour to push a frame becomes the parent, unless it was told to stop pushing.
            if sender not in tree.pruned:
                tree.parent = sender
                tree.children.pop(sender, None)
            self._accept(now, tree, frame, hops, sender)

    def _accept(self, now: float, tree: OriginTree, frame: BroadcastFrame, hops: int, sender: str | None) -> None:
        """Accept the next frame of an origin: hold it, push it to the children, and announce it to other neighbours."""
        tree.expected = frame.end
        tree.hops = hops
        if tree.floods_next_frame and self.neighbours.names:
            tree.floods_next_frame = False
            tree.children.update((name, None) for name in self.neighbours.names if name != sender)
        self._held_frames.add(now, tree, frame)
        gossip = Gossip(frame, hops + 1)
        for child in tree.children:
            if child != sender and tree.reports.get(child, _NOTHING_REPORTED).position < frame.end:
                self.neighbours.send(child, gossip)
        self._announcer.schedule(now, tree)
        self._repair.update_timer(now, tree)

    # -- the tree ------------------------------------------------------------------------------------------------------

    def _receive_prune(self, _now: float, sender: str, prune: Prune) -> None:
        tree = self.trees.known(prune.origin, prune.incarnation)
        if tree is not None:
            tree.children.pop(sender, None)

    def _receive_graft(self, _now: float, sender: str, graft: Graft) -> None:
        """Make the sender a child, and send it the frames that it lacks. Answer ``Gone`` if they are not held."""
        tree = self.trees.known(graft.origin, graft.incarnation)
        if tree is None or not self.neighbours.is_active(sender):
            return
        if tree.parent == sender:
            tree.parent = None
        # A Graft does not say how far its sender is from the origin, so assume the worst.
        tree.reports[sender] = _Reported(graft.position, MAX_HOPS)
        if graft.position < tree.oldest_held:
            tree.children.pop(sender, None)
            self.neighbours.send(sender, Gone(tree.origin, tree.incarnation, tree.oldest_held))
            return
        tree.children[sender] = None
        for frame in tree.held:
            if frame.first >= graft.position:
                self.neighbours.send(sender, Gossip(frame, tree.hops + 1))

    def _receive_gone(self, now: float, sender: str, gone: Gone) -> None:
        tree = self.trees.known(gone.origin, gone.incarnation)
        if tree is not None and gone.position > tree.expected and tree is not self.own:
            tree.gone_below[sender] = gone.position
            reported = tree.reports.get(sender, _NOTHING_REPORTED)
            tree.reports[sender] = _Reported(max(gone.position, reported.position), reported.hops)
            self._repair.ask(now, tree)

    # -- positions -----------------------------------------------------------------------------------------------------

    def _receive_positions(self, now: float, sender: str, positions: Positions) -> None:
        """Record a neighbour's positions. ``PositionsKind`` has the table of the cases.

        A neighbour that greets has forgotten this node, so it is no longer a parent or a child. A lost parent is
        replaced only after the greeting is recorded, so that the same neighbour can be chosen again.
        """
        is_greeting = positions.kind in GREETINGS
        may_skip = self.is_new and positions.kind in SKIPPING_KINDS
        orphans = self.trees.remove_neighbour(sender) if is_greeting else []
        for entry in positions.entries:
            if may_skip and self.trees.is_newer(entry.origin, entry.incarnation):
                # A new node begins where an established one is, and so skips earlier messages.
                tree = self.trees.begin(entry.origin, entry.incarnation, entry.position, children=())
                if tree is not None:
                    self._announcer.schedule(now, tree)
            self._record_position(now, sender, entry)
        self._replace_parents(now, orphans)
        if is_greeting:
            self._answer_greeting(sender, positions.entries)
        if may_skip:
            self.is_new = False

    def _answer_greeting(self, sender: str, entries: Iterable[OriginPosition]) -> None:
        """Send a neighbour those of this node's positions that are ahead of the ones in its greeting."""
        reported = {(entry.origin, entry.incarnation): entry.position for entry in entries}
        ahead = tuple(
            own for own in self.trees.positions() if reported.get((own.origin, own.incarnation), 0) < own.position
        )
        kind = PositionsKind.UPDATE if self.is_new else PositionsKind.ANSWER
        self.neighbours.send(sender, Positions(kind, ahead))

    def _record_position(self, now: float, sender: str, entry: OriginPosition) -> None:
        """Record a neighbour's position for one origin, which may reveal missing frames or a shorter path."""
        hops = min(entry.hops, MAX_HOPS)
        tree = self._find_or_begin_tree(entry.origin, entry.incarnation, sender)
        if tree is None:
            return
        tree.reports[sender] = _Reported(entry.position, hops)
        if tree is self.own:
            return
        if entry.position > tree.expected:
            self._repair.handle_announcement(now, tree)
        elif entry.position == tree.expected:
            self._repair.try_shortcut(now, tree, sender, hops)

    # -- time ----------------------------------------------------------------------------------------------------------

    def handle_timeout(self, now: float) -> list[TreeEffect]:
        """Announce positions, request missing messages, and drop old frames."""
        if self._new_until is not None and now >= self._new_until:
            self.is_new = False
        self._announcer.handle_timeout(now)
        self._repair.handle_timeout(now)
        self._held_frames.trim(now)
        return self.neighbours.take_effects()

    def next_deadline(self) -> float | None:
        parts = (self._announcer, self._repair, self._held_frames)
        times = [part.next_deadline() for part in parts]
        if self.is_new:
            times.append(self._new_until)
        return min((at for at in times if at is not None), default=None)


_RECEIVERS: Mapping[type[TreeMessage], Callable[[Plumtree, float, str, Any], None]] = {
    Gossip: Plumtree._receive_gossip,
    Positions: Plumtree._receive_positions,
    Graft: Plumtree._receive_graft,
    Prune: Plumtree._receive_prune,
    Gone: Plumtree._receive_gone,
}
