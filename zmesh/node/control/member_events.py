"""Reports changes of members to the rest of the process, with one notice per change.

Three facts about a member arrive separately. Its *statement* (``Alive``) is a short signed claim that it is running.
Its *record* (``NodeRecord``) is its full description, including its agents. Its *route* is the address at which this
node reaches it. ``MemberNotices`` holds a notice back until it has the facts that the notice needs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

from zmesh.base.records import Alive, MemberEvent, MemberEventKind, NodeRecord
from zmesh.errors import ProtocolViolation
from zmesh.registry.control_events import PeerNotice
from zmesh.registry.protocol.codec import known_record
from zmesh.transport.interfaces import DIRECT, ControlAddress

# These events end a membership.
ENDS: Final = (MemberEventKind.DIED, MemberEventKind.LEFT)


class _KnownMember(Struct):
    """What has arrived about a member, and what the notices have said so far."""

    # The member's latest statement.
    alive: Alive
    # The record in the last notice.
    reported_record: NodeRecord | None = None
    # The record that belongs to the latest statement, once it has arrived.
    record: NodeRecord | None = None
    # The event that has not been reported yet.
    pending: MemberEventKind | None = None
    pending_reason: str = ""
    # The route in the last notice.
    reported_route: ControlAddress | None = None
    # Whether the member has answered at none of its addresses.
    is_unreachable: bool = False


class MemberNotices:
    """Turns the events of the membership protocol into ``PeerNotice``. Used only on the control plane's thread.

    The protocol reports a member's statement first, and its record later. A route to the member may be found before or
    after both. A ``PeerNotice`` is sent when all three are known, and has the member's state at that time. A member
    that dies or leaves before that is never reported. In a *wide* (large) mesh, routes are only found when they are
    needed. So the notice does not wait for a route there, and a second notice (CHANGED) follows when the route is
    found.
    """

    def __init__(
        self,
        route_of: Callable[[str], ControlAddress | None],
        fingerprint_of: Callable[[str], str],
        notify: Callable[[PeerNotice], None],
        is_wide: Callable[[], bool],
        size: Callable[[], int] = lambda: 0,
    ) -> None:
        """Start without members.

        ``fingerprint_of`` returns "" for a node that has not proved a key. ``size`` returns the member count.
        """
        self._route_of = route_of
        self._fingerprint_of = fingerprint_of
        self._notify = notify
        self._is_wide = is_wide
        self._size = size
        self._members: dict[str, _KnownMember] = {}

    def awaited(self) -> set[str]:
        """The members that were not reported yet, and may be soon. Safe on any thread."""
        members = list(self._members.values())
        return {
            member.alive.node_id for member in members if member.reported_record is None and not member.is_unreachable
        }

    def record_of(self, node_id: str) -> NodeRecord | None:
        """The latest record of a member that has arrived."""
        member = self._members.get(node_id)
        if member is None:
            return None
        return member.record or member.reported_record

    def mark_unreachable(self, node_id: str) -> None:
        """Record that a node has answered at none of its addresses."""
        if node_id in self._members:
            self._members[node_id].is_unreachable = True

    def without_route(self) -> Iterator[Alive]:
        """The members whose record has arrived, and to which there is no route."""
        members = list(self._members.values())
        return (member.alive for member in members if member.record and self._route_of(member.alive.node_id) is None)

    def handle_event(self, kind: MemberEventKind, alive: Alive, reason: str, *, has_ended: bool = False) -> None:
        """Handle an event of the membership protocol.

        A departure, a suspicion or the recovery of a known member needs no new record. It is reported at once, if the
        member was reported before. Any other event waits until ``notify_if_ready`` has the record and the route.

        ``has_ended`` means that the member is not merely silent: its machine confirms that the process has ended.
        """
        member = self._members.get(alive.node_id)
        is_recovery = kind is MemberEventKind.RECOVERED and member is not None
        is_only_liveness = kind is MemberEventKind.SUSPECTED or is_recovery
        if kind in ENDS:
            self._members.pop(alive.node_id, None)
        elif not is_only_liveness:
            self._queue_change(member, kind, alive, reason)
            return
        if member is not None and member.reported_record is not None:
            self._send_notice(kind, member.reported_record, reason, has_ended=has_ended)

    def handle_record(self, alive: Alive, data: bytes) -> None:
        """Handle a member's encoded record. Raises ``ProtocolViolation`` if the record does not match ``alive``."""
        member = self._members.get(alive.node_id)
        if member is None:
            return
        record = known_record(data)  # Decodes the record, with a cache.
        stated = (alive.node_id, alive.incarnation, alive.certificate)
        if (record.node_id, record.incarnation, record.certificate) != stated:
            raise ProtocolViolation(
                "forged_record",
                f"the membership record of {record.node_id} does not match the node, incarnation or certificate that "
                "it was sent with",
            )
        member.alive = alive
        member.record = record
        self.notify_if_ready(alive.node_id)

    def notify_if_ready(self, node_id: str) -> None:
        """Report a member's pending event, or else a change of its route. Call this when a route is found.

        Nothing is sent while the route is missing, except in a wide mesh. While the record is missing, at most a new
        route is reported.
        """
        member = self._members.get(node_id)
        route = self._route_of(node_id)
        if member is None or (route is None and not self._is_wide()):
            return
        if member.record is None and not _can_report_route_early(member, route):
            return
        if member.pending is not None and member.record is not None:
            kind = member.pending
            reason = member.pending_reason
            member.pending = None
            member.pending_reason = ""
            member.reported_record = member.record
            self._send_notice(kind, member.reported_record, reason)
        elif member.reported_record is not None and route != member.reported_route:
            self._send_notice(MemberEventKind.CHANGED, member.reported_record, f"now reached {_describe(route)}")

    def _queue_change(self, member: _KnownMember | None, kind: MemberEventKind, alive: Alive, reason: str) -> None:
        """Store an event until it can be reported. Only a restart replaces an event that is already pending."""
        if member is None:
            member = self._members[alive.node_id] = _KnownMember(alive)
        if member.alive.incarnation != alive.incarnation or member.alive.record_hash != alive.record_hash:
            member.record = None
        member.alive = alive
        if member.reported_record is None and kind is not MemberEventKind.RECOVERED:
            # The first notice about a member is JOINED, whatever has happened since.
            kind = MemberEventKind.JOINED
        if member.pending is None or kind is MemberEventKind.RESTARTED:
            member.pending = kind
            member.pending_reason = reason

    def _send_notice(self, kind: MemberEventKind, record: NodeRecord, reason: str, *, has_ended: bool = False) -> None:
        node_id = record.node_id
        route = self._route_of(node_id)
        host = route.host if route is not None else ""
        # A SUSPECTED notice opens no connection, so its route does not count as reported.
        if node_id in self._members and kind is not MemberEventKind.SUSPECTED:
            self._members[node_id].reported_route = route
        self._notify(
            PeerNotice(
                event=MemberEvent(kind, record, reason, has_ended),
                host=host,
                curve_public=route.curve_public if route is not None else b"",
                fingerprint=self._fingerprint_of(node_id),
                is_wide=self._is_wide(),
                members=self._size(),
                # The ports at which the member is reached may be offset from those in its record.
                shift=route.port - record.control_port if route is not None else 0,
                path=route.path if route is not None else DIRECT,
            )
        )


def _describe(route: ControlAddress | None) -> str:
    if route is None:
        return "at no address"
    if route.path.relay:
        return f"through {route.path.relay}"
    return f"at {route.host}"


def _can_report_route_early(member: _KnownMember, route: ControlAddress | None) -> bool:
    """Whether to report a member's new route together with its previous record, without waiting for the new record.

    The new record may have to arrive over that very route, which is slow. This applies to new relays, and to new
    connections after a change of this node's network. It is safe because a node keeps its ports until it restarts.
    """
    is_same_start = (
        member.reported_record is not None and member.reported_record.incarnation == member.alive.incarnation
    )
    return is_same_start and route is not None and route.path != DIRECT
