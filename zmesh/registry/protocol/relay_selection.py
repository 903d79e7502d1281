"""How a node that cannot be dialled chooses the members that relay for it (docs/spec/16-relays.md).

If this node can dial a peer but hears nothing from it, it asks the peer to *dial back*. If that fails, the peer names
the relays that it can reach. This node then opens a *tunnel*, a standing connection, to one of those relays. The peer
counts as *served* while such a tunnel is up. The node also keeps a *reserve* tunnel, to a relay on another machine.

For example, a laptop behind a NAT dials a server. This takes two *questions*, each of which is sent with a handshake:

1. The laptop asks ``DIAL_BACK``. The server answers that it could not connect, and offers to be a relay.
2. The laptop asks ``RELAY``. The server answers with its relay port, as an *offset* from its first port.
3. The laptop opens a tunnel to that port, and announces the relay in its record, so that peers can use it.

If neither node can dial the other, the peer's failure arrives as a *report* through a third member instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from msgspec import Struct

from zmesh.base.backoff import Backoff
from zmesh.base.bounded import BoundedTable
from zmesh.base.records import MAX_RELAYS, Contact, RelayAddress
from zmesh.registry.protocol.handshake import DialBack, RelayQuestion

# One tunnel is in use, and the other is a reserve in case the first relay's machine fails.
TARGET_TUNNELS: Final = 2
# At most this many questions of each kind are open at once.
MAX_QUESTIONS: Final = 4
# This limits both the remembered questions and the remembered failures of dial-backs.
MAX_REMEMBERED: Final = 256
# The search for a reserve relay ends once this many members have dialled back successfully.
MAX_DIALLED_BACK: Final = 32
# This backoff applies before a peer is asked the same question again.
ASK_AGAIN: Final = Backoff(1.0, 30.0)
# This shorter backoff applies to a peer whose dial-back has failed, while this node has no tunnel. The peer may have
# learned of a relay in the meantime.
ASK_UNSERVED: Final = Backoff(1.0, 2.0)
# While a tunnel is down, its relay is asked again at this interval, because it may have restarted.
ASK_WHILE_DOWN_S: Final = 1.0
# If a relay's tunnel is not up after this time, the node tries other relays or reports the failure.
TUNNEL_TIMEOUT_S: Final = 3.0
# The node seeks a relay for this long after a failed dial-back. A failure that still matters recurs within that time.
FAILURE_LIFETIME_S: Final = 9.0
# When all tunnels have been idle for this long, the peers that could not dial back are asked to try again.
IDLE_S: Final = 5.0
# This replaces ``IDLE_S`` while no tunnel is up. It also limits how long a peer's offer to relay counts as recent.
STALE_S: Final = 60.0


class AskPeer(Struct, frozen=True):
    """Send a handshake with either of the two questions. The driver must then call ``answered`` or ``unanswered``."""

    contact: Contact
    question: RelayQuestion


class OpenTunnel(Struct, frozen=True):
    """Open a tunnel to this relay, replacing any existing tunnel to it."""

    relay: str
    offset: int


class CloseTunnel(Struct, frozen=True):
    """Close the tunnel to this relay."""

    relay: str


class Reconnect(Struct, frozen=True):
    """Replace all connections that this node has opened: they may lead through a network that is gone."""

    # This is False for a new node, which only needs to turn on keepalives for its long-lived connections.
    restarts_handshakes: bool = True


class AnnounceRelays(Struct, frozen=True):
    """Put these relays into the node's record."""

    via: tuple[RelayAddress, ...]


class PeerCannotDial(Struct, frozen=True):
    """A peer cannot reach this node."""

    node_id: str
    answer: DialBack
    # If this node has tried a relay that the peer can reach, ``relay`` names it, and ``failure`` says why it has no
    # tunnel.
    failure: str = ""
    relay: RelayAddress | None = None


RelayEffect = AskPeer | OpenTunnel | CloseTunnel | Reconnect | AnnounceRelays | PeerCannotDial


class _Relay(Struct):
    """A member that has agreed to relay for this node, and the state of the tunnel to it."""

    contact: Contact
    offset: int
    # ``is_up`` and ``is_busy`` have been unchanged since this time.
    since: float
    # Each tunnel that comes up gets a new serial number. It is 0 until the relay's first tunnel is up.
    serial: int = 0
    is_up: bool = False
    is_busy: bool = False  # The relay is forwarding a connection to this node.
    failure: str = ""
    ask_at: float = 0.0  # If the tunnel is down at this time, the relay is asked for its port again.


class _FailedDialBack(Struct, frozen=True):
    """A peer's latest answer that it cannot dial this node."""

    contact: Contact
    answer: DialBack
    at: float
    # A report came through a third member, so this node may be unable to dial the peer.
    is_report: bool = False

    @property
    def relays(self) -> tuple[Contact, ...]:
        """The relays that the peer can reach, in the order in which to try them."""
        if not self.answer.offers_relay:
            return self.answer.relays
        return (*self.answer.relays, self.contact) if self.is_report else (self.contact, *self.answer.relays)


class _NextAsk(Struct, frozen=True):
    allowed_at: float
    times_asked: int


class _QuestionBackoffs:
    """When each peer may be asked each question again. At ``MAX_REMEMBERED`` entries, the oldest is forgotten."""

    def __init__(self, timeout_scale: float) -> None:
        self._timeout_scale = timeout_scale
        self._next: BoundedTable[tuple[str, RelayQuestion], _NextAsk] = BoundedTable(MAX_REMEMBERED)

    def allows(self, now: float, node_id: str, question: RelayQuestion) -> bool:
        entry = self._next.get((node_id, question))
        return entry is None or entry.allowed_at <= now

    def record_asked(self, now: float, node_id: str, question: RelayQuestion, backoff: Backoff) -> None:
        """Start the next pause. The backoff restarts if the question has not been needed for a long time."""
        entry = self._next.get((node_id, question))
        times_asked = 1
        if entry is not None and now <= entry.allowed_at + ASK_AGAIN.longest_s:
            times_asked = entry.times_asked + 1
        allowed_at = now + backoff.pause_s(times_asked) * self._timeout_scale
        self._next.put((node_id, question), _NextAsk(allowed_at, times_asked))

    def clear(self) -> None:
        self._next.clear()


class RelaySelector:
    """Decides which peers to ask for a dial-back, and which tunnels to keep.

    Inputs take the time, and return effects in order. ``NatTraversal`` carries them out. The relays whose tunnels are
    up are announced in the node's record, and given up when no peer needs them any more.

    The selector pursues three goals, one step at a time:

    1. Each peer with a recent entry in ``_failures`` is served by one of ``_relays`` (``_find_relays_for_peers``).
    2. If there is any relay, tunnels to two machines are up (``_retry_broken_tunnels`` and ``_seek_reserve``).
    3. Once all tunnels are idle and no failure remains, there is no relay (``_wind_down_if_idle``).
    """

    def __init__(self, node_id: str, timeout_scale: float = 1.0) -> None:
        self._node_id = node_id
        self._timeout_scale = timeout_scale
        # These relays are announced in the node's record.
        self.via: tuple[RelayAddress, ...] = ()
        self._relays: dict[str, _Relay] = {}
        self._failures: dict[str, _FailedDialBack] = {}
        # At most one question is open to each peer.
        self._open_questions: dict[str, AskPeer] = {}
        self._backoffs = _QuestionBackoffs(timeout_scale)
        # These peers have dialled back successfully. They may be behind this node's NAT, so they are no reserve relays.
        self._dialled_back: set[str] = set()
        # This counts how often a tunnel has come up.
        self._serial = 0
        # ``open_first_tunnel`` sets this, so that the connections are not replaced again when it comes up.
        self._has_reconnected_early = False
        self._effects: list[RelayEffect] = []

    @property
    def is_active(self) -> bool:
        """Whether ``reconcile`` has anything to do."""
        return bool(self._relays or self._failures)

    @property
    def wants_reserve(self) -> bool:
        return bool(self._relays) and len(self._machines_up()) < TARGET_TUNNELS

    def awaited(self, now: float) -> set[str]:
        """The relays whose first tunnel may be up in a moment. Safe on any thread."""
        relays = list(self._relays.items()) if not self.via else []
        return {node_id for node_id, relay in relays if not relay.serial and now - relay.since < TUNNEL_TIMEOUT_S}

    # -- inputs --------------------------------------------------------------------------------------------------------

    def suspect_unreachable(self, now: float, contact: Contact) -> list[RelayEffect]:
        """Process a sign that this peer may not be able to dial this node."""
        if contact.node_id not in self._relays_up() and not self._is_report_resolved(now, contact.node_id):
            self._ask(now, contact, RelayQuestion.DIAL_BACK)
        return self._take_effects()

    def _is_report_resolved(self, now: float, node_id: str) -> bool:
        """Whether the peer has recently reported that it cannot dial this node, and a tunnel serves it already."""
        failed = self._failures.get(node_id)
        if failed is None or not failed.is_report:
            return False
        return now - failed.at < FAILURE_LIFETIME_S * self._timeout_scale and self._is_served(failed)

    def ask_for_first_relay(self, now: float, relay: Contact) -> list[RelayEffect]:
        """Ask a member to relay, skipping the dial-back because the driver already knows that a relay is needed.

        For example, another node of this machine uses that relay, and this node follows its choice.
        """
        if not self._relays:
            self._ask(now, relay, RelayQuestion.RELAY)
        return self._take_effects()

    def open_first_tunnel(self, now: float, relay: Contact, offset: int) -> list[RelayEffect]:
        """Open a new node's first tunnel at once, sharing the relay and port of another node of its machine.

        The connections are replaced while the tunnel opens, so that they are ready to announce it.
        """
        has_had_tunnel = self._serial > 0
        if not has_had_tunnel and relay.node_id not in self._relays:
            self._open_tunnel(now, relay, offset)
            if not self._has_reconnected_early:
                self._has_reconnected_early = True
                self._effects.append(Reconnect(restarts_handshakes=False))
        return self._take_effects()

    def answered(self, now: float, contact: Contact, answer: DialBack, *, is_direct: bool) -> list[RelayEffect]:
        """Process the answer to an ``AskPeer``.

        ``is_direct`` is false if it came through a relay. Such a peer cannot be a relay itself, whatever it offers.
        """
        asked = self._open_questions.pop(contact.node_id, None)
        if asked is None:
            return []
        if asked.question is RelayQuestion.RELAY:
            self._on_relay_answer(now, contact, answer, is_direct=is_direct)
        else:
            self._on_dial_back_answer(now, contact, answer, is_direct=is_direct)
        self._find_relays_for_peers(now)
        return self._take_effects()

    def unanswered(self, node_id: str) -> None:
        self._open_questions.pop(node_id, None)

    def path_report_received(self, now: float, contact: Contact, answer: DialBack) -> list[RelayEffect]:
        """Process a peer's ``PathReport``, which counts as a failed dial-back."""
        node_id = contact.node_id
        known = self._failures.get(node_id)
        # The peer's own recent answer takes precedence over a report.
        if known is not None and not known.is_report and now - known.at < TUNNEL_TIMEOUT_S * self._timeout_scale:
            return []
        self._remember_failure(_FailedDialBack(contact, answer, now, is_report=True))
        self._find_relays_for_peers(now)
        return self._take_effects()

    def presume_cannot_dial(self, now: float, contact: Contact, relays: tuple[Contact, ...]) -> list[RelayEffect]:
        """Presume that a silent peer cannot dial this node, as if it had reported that and named these ``relays``."""
        if contact.node_id in self._failures or not relays:
            return []
        return self.path_report_received(now, contact, DialBack("no connection in either direction", relays))

    def tunnel_changed(
        self, now: float, node_id: str, *, is_up: bool, is_busy: bool, failure: str
    ) -> list[RelayEffect]:
        """Process the new state of the tunnel to the relay ``node_id``."""
        relay = self._relays.get(node_id)
        had_tunnel = bool(self._relays_up())
        if relay is None:
            return []
        if (is_up, is_busy) != (relay.is_up, relay.is_busy):
            relay.since = now
        if is_up and not relay.is_up:
            self._serial += 1
            # The new serial changes this node's contact, which makes all peers look for a new route at once.
            relay.serial = self._serial
            # While no tunnel was up, the network may have changed under this node's other connections.
            if not had_tunnel and not self._has_reconnected_early:
                self._effects.append(Reconnect())
            self._has_reconnected_early = False
        relay.is_up = is_up
        relay.is_busy = is_busy
        relay.failure = failure
        if had_tunnel and not self._relays_up():
            # The last tunnel is gone. Reset all backoffs, because any peer may know another relay.
            self._backoffs.clear()
            self._dialled_back.clear()
        self._announce()
        self._find_relays_for_peers(now)
        return self._take_effects()

    def revoked(self, node_id: str) -> list[RelayEffect]:
        self._failures.pop(node_id, None)
        if node_id in self._relays:
            self._backoffs.clear()
        self._drop(node_id)
        return self._take_effects()

    def reset(self, now: float) -> list[RelayEffect]:
        """Process a change of this node's network or incarnation: its tunnels and all earlier answers are void."""
        self._backoffs.clear()
        self._dialled_back.clear()
        self._open_questions.clear()
        for node_id, relay in self._relays.items():
            relay.is_up = False
            relay.is_busy = False
            relay.since = now
            self._effects.append(OpenTunnel(node_id, relay.offset))
        return self._take_effects()

    def reconcile(self, now: float, members: Collection[str], candidates: Iterable[Contact]) -> list[RelayEffect]:
        """Retry broken tunnels, look for a reserve relay, and drop unused relays. Call this once per second.

        ``members`` is empty if this node is alone. ``candidates`` are the members that offer to relay.
        """
        has_tunnel = bool(self._relays_up())
        self._retry_broken_tunnels(now)
        if self.wants_reserve:
            self._seek_reserve(now, candidates, has_tunnel=has_tunnel)
        if members:
            self._wind_down_if_idle(now, members)
        self._find_relays_for_peers(now)
        return self._take_effects()

    def _take_effects(self) -> list[RelayEffect]:
        effects = self._effects
        self._effects = []
        return effects

    # -- serving the peers that cannot dial this node ------------------------------------------------------------------

    def _find_relays_for_peers(self, now: float) -> None:
        """Find a relay for each recently failed dial-back that has none, or tell the driver why there is none."""
        for failed in self._failures.values():
            if not self._is_served(failed) and now - failed.at <= FAILURE_LIFETIME_S * self._timeout_scale:
                self._find_relay_for(now, failed)

    def _find_relay_for(self, now: float, failed: _FailedDialBack) -> None:
        """Take the next step for one peer: wait for an attempt in progress, ask another relay, or tell the driver."""
        timeout_s = TUNNEL_TIMEOUT_S * self._timeout_scale
        agreed = [self._relays[contact.node_id] for contact in failed.relays if contact.node_id in self._relays]
        is_tunnel_opening = any(now - relay.since < timeout_s for relay in agreed)
        if is_tunnel_opening:
            return

        is_overdue = now - failed.at >= timeout_s
        if is_overdue:
            # Keep trying, but do not let the driver wait for the outcome any longer.
            self._ask_one_to_relay(now, failed.relays)
            self._tell_driver_unserved(failed, agreed)
            return

        if self._awaits_answer_for(failed):
            return
        has_asked = self._ask_one_to_relay(now, failed.relays)
        if has_asked:
            return
        # Nobody can be asked now. Wait until the failure is overdue, unless its reason is known already.
        has_broken_tunnel = bool(agreed)
        if has_broken_tunnel or not failed.relays:
            self._tell_driver_unserved(failed, agreed)

    def _tell_driver_unserved(self, failed: _FailedDialBack, broken: Sequence[_Relay]) -> None:
        """Emit ``PeerCannotDial``. ``broken`` has the relays that could serve the peer, but whose tunnels are down."""
        if failed.is_report:
            # The peer that sent the report decides when its failure counts as lasting.
            return
        peer = failed.contact.node_id
        if broken:
            relay = broken[0]
            address = RelayAddress(relay.contact.node_id, relay.offset, 0)
            self._effects.append(PeerCannotDial(peer, failed.answer, relay.failure, address))
        else:
            self._effects.append(PeerCannotDial(peer, failed.answer))

    def _awaits_answer_for(self, failed: _FailedDialBack) -> bool:
        """Whether a question is open to a member that could become a relay for this peer."""
        candidates = [contact.node_id for contact in failed.relays if contact.node_id not in self._relays]
        questions = [self._open_questions[name].question for name in candidates if name in self._open_questions]
        if failed.is_report:
            # A dial-back of the peer that has sent a report will probably stay unanswered, so it does not count.
            return RelayQuestion.RELAY in questions
        return bool(questions)

    def _is_served(self, failed: _FailedDialBack) -> bool:
        up = self._relays_up()
        return any(contact.node_id in up for contact in failed.relays)

    def _could_serve_unserved_peer(self, node_id: str) -> bool:
        unserved = [failed for failed in self._failures.values() if not self._is_served(failed)]
        return any(contact.node_id == node_id for failed in unserved for contact in failed.relays)

    # -- keeping enough tunnels ----------------------------------------------------------------------------------------

    def _retry_broken_tunnels(self, now: float) -> None:
        """Ask each relay whose tunnel is down for its port again, or drop the relay if it is of no more use."""
        for node_id, relay in list(self._relays.items()):
            if relay.is_up:
                continue
            if not self._is_useful_reserve(relay.contact) and not self._could_serve_unserved_peer(node_id):
                self._drop(node_id)
            elif relay.ask_at <= now and node_id not in self._open_questions:
                relay.ask_at = now + ASK_WHILE_DOWN_S * self._timeout_scale
                self._send_question(relay.contact, RelayQuestion.RELAY)

    def _seek_reserve(self, now: float, candidates: Iterable[Contact], *, has_tunnel: bool) -> None:
        """Ask one member that could become a reserve relay to dial back.

        If it cannot, and offers to relay, ``_on_dial_back_answer`` takes the next step.
        """
        untried: Iterable[Contact] = ()
        if len(self._dialled_back) < MAX_DIALLED_BACK:
            untried = (
                peer for peer in candidates if peer.node_id not in self._dialled_back and self._is_useful_reserve(peer)
            )
        offered: list[Contact] = []
        if not has_tunnel:
            # Without a tunnel this node soon has no members, but those that have offered lately may still be up.
            recent = [failed for failed in self._failures.values() if now - failed.at < STALE_S * self._timeout_scale]
            offered = [failed.contact for failed in recent if failed.answer.offers_relay]
        for contact in itertools.chain(untried, offered):
            if contact.node_id in self._relays:
                continue
            was_asked = self._ask(now, contact, RelayQuestion.DIAL_BACK)
            if was_asked:
                return

    def _is_useful_reserve(self, contact: Contact) -> bool:
        """Whether this node needs a reserve relay, and the given member would help as one.

        A second relay on the same machine protects only against a crash, so the search continues after it.
        """
        is_elsewhere = contact.machine not in self._machines_up()
        return self.wants_reserve and (is_elsewhere or len(self._relays_up()) < TARGET_TUNNELS)

    def _wind_down_if_idle(self, now: float, members: Collection[str]) -> None:
        """Unless a relay was recently in use, recheck the failed dial-backs. Drop all relays if no failure is left.

        Callers stop using a relay by themselves when they find a direct path.
        """
        relays: Sequence[_Relay] = list(self._relays.values())
        wait_s = (IDLE_S if self._relays_up() else STALE_S) * self._timeout_scale
        if any(relay.is_busy or now - relay.since < wait_s for relay in relays):
            return

        for node_id, failed in list(self._failures.items()):
            has_left = node_id not in members and now - failed.at > wait_s
            if has_left:
                del self._failures[node_id]
            elif relays:
                # The relays are kept for this peer. If it can dial back by now, its answer removes the failure.
                self._ask(now, failed.contact, RelayQuestion.DIAL_BACK)

        if not self._failures:
            for relay in relays:
                self._drop(relay.contact.node_id)

    # -- questions and answers -----------------------------------------------------------------------------------------

    def _ask(self, now: float, contact: Contact, question: RelayQuestion) -> bool:
        """Ask a peer a question, unless its backoff or a limit prevents that. Returns whether it was asked."""
        node_id = contact.node_id
        if node_id in self._open_questions or not self._backoffs.allows(now, node_id, question):
            return False
        # Unreachable peers leave their questions open. So that they cannot block everything, each kind of question has
        # its own limit, and questions to the current relays, which may be frozen, do not count.
        questions = sum(
            1 for name, ask in self._open_questions.items() if ask.question is question and name not in self._relays
        )
        if questions >= MAX_QUESTIONS:
            return False

        backoff = ASK_UNSERVED if node_id in self._failures and not self._relays_up() else ASK_AGAIN
        self._backoffs.record_asked(now, node_id, question, backoff)
        self._send_question(contact, question)
        return True

    def _send_question(self, contact: Contact, question: RelayQuestion) -> None:
        ask = AskPeer(contact, question)
        self._open_questions[contact.node_id] = ask
        self._effects.append(ask)

    def _ask_to_relay(self, now: float, contact: Contact) -> bool:
        has_room = len(self._relays_up()) < MAX_RELAYS
        is_candidate = contact.node_id != self._node_id and contact.node_id not in self._relays
        return has_room and is_candidate and self._ask(now, contact, RelayQuestion.RELAY)

    def _ask_one_to_relay(self, now: float, contacts: Iterable[Contact]) -> bool:
        """Ask the first of these members that can be asked now. Returns whether there was one."""
        return any(self._ask_to_relay(now, contact) for contact in contacts)

    def _on_dial_back_answer(self, now: float, contact: Contact, answer: DialBack, *, is_direct: bool) -> None:
        if answer.failure is None:
            # The peer has not tried.
            return
        if answer.failure == "":
            # The peer has reached this node.
            self._failures.pop(contact.node_id, None)
            if self._relays and len(self._dialled_back) < MAX_DIALLED_BACK:
                self._dialled_back.add(contact.node_id)
            return
        usable = answer if is_direct else DialBack(answer.failure, answer.relays, offers_relay=False)
        self._remember_failure(_FailedDialBack(contact, usable, now))
        if usable.offers_relay and self._is_useful_reserve(contact):
            self._ask_to_relay(now, contact)

    def _remember_failure(self, failed: _FailedDialBack) -> None:
        node_id = failed.contact.node_id
        if node_id in self._failures or len(self._failures) < MAX_REMEMBERED:
            self._failures[node_id] = failed

    def _on_relay_answer(self, now: float, contact: Contact, answer: DialBack, *, is_direct: bool) -> None:
        if not is_direct or not answer.offset:
            # The peer cannot relay for this node, or has no port open for that.
            self._drop(contact.node_id)
            return
        relay = self._relays.get(contact.node_id)
        if relay is None or relay.offset != answer.offset:
            self._open_tunnel(now, contact, answer.offset)
            return
        # The port is unchanged. If the relay has restarted, its tunnel gets the full time to come up again.
        if relay.contact.incarnation != contact.incarnation and not relay.is_up:
            relay.since = now
        relay.contact = contact

    # -- the tunnels ---------------------------------------------------------------------------------------------------

    def _relays_up(self) -> list[str]:
        return [node_id for node_id, relay in self._relays.items() if relay.is_up]

    def _machines_up(self) -> set[str]:
        return {relay.contact.machine or node_id for node_id, relay in self._relays.items() if relay.is_up}

    def _open_tunnel(self, now: float, contact: Contact, offset: int) -> None:
        """Open a tunnel to a relay. At ``MAX_RELAYS``, a new relay can only replace one whose tunnel is down."""
        node_id = contact.node_id
        if node_id not in self._relays and len(self._relays) >= MAX_RELAYS:
            down = [name for name, relay in self._relays.items() if not relay.is_up]
            if not down:
                return
            self._drop(down[0])
        self._relays[node_id] = _Relay(contact, offset, since=now, ask_at=now + ASK_WHILE_DOWN_S * self._timeout_scale)
        self._effects.append(OpenTunnel(node_id, offset))

    def _drop(self, node_id: str) -> None:
        if self._relays.pop(node_id, None) is not None:
            self._dialled_back.clear()
            self._effects.append(CloseTunnel(node_id))
            self._announce()

    def _announce(self) -> None:
        """Announce the relays whose tunnels are up, if they have changed.

        Without any tunnel, the last relays stay listed: they are the most likely path once the network is back.
        """
        tunnels = [
            RelayAddress(name, relay.offset, relay.serial) for name, relay in self._relays.items() if relay.is_up
        ]
        via = tuple(tunnels)
        if not via:
            via = tuple(address for address in self.via if address.relay in self._relays)
        if via != self.via:
            self.via = via
            self._effects.append(AnnounceRelays(via))
