"""The handshake of two nodes that do not know each other's keys yet: its messages, and the dialling side.

The dialler sends its certificate and contact to the other node's introduction port. That node answers with its own, or
with a rejection. Afterwards each accepts connections with the other's key. The rules are in
docs/spec/02-control-plane.md, section 3.

A *dial* is one attempt to connect to one address, and a field or parameter ``dial`` is that attempt's number. A *seed*
is an address at which any node of the mesh may answer, such as one that the user gave.
"""

from __future__ import annotations

import enum
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta, Struct, field

from zmesh.base.backoff import Backoff
from zmesh.base.bounded import BoundedTable
from zmesh.base.records import (
    MAX_RULINGS,
    CertificateChain,
    Contact,
    Count,
    Label,
    MachineId,
    Name,
    ReasonCode,
    RulingData,
    Unsigned,
)
from zmesh.errors import check
from zmesh.registry.protocol.copies import HomeAnswer, HomeClaim

if TYPE_CHECKING:
    import random


# -- messages, sent as MessagePack arrays of their tag and fields: docs/spec/02-control-plane.md, section 2 ------------


# An answer carries rulings if the digest in the request differs.
RulingList = Annotated[tuple[RulingData, ...], Meta(max_length=MAX_RULINGS)]


# An explanation for users has at most this many characters.
MAX_DETAIL: Final = 1024
# A ``DialBack`` suggests at most this many relays.
MAX_HINTS: Final = 4


class RelayQuestion(enum.IntEnum):
    """A question that comes with a handshake (docs/spec/16-relays.md)."""

    NOTHING = 0
    # The dialler asks whether the other node can dial it.
    DIAL_BACK = 1
    # The dialler asks the other node to relay for it.
    RELAY = 2
    # The request carries a ``PathReport``.
    REPORT = 3


class DialBack(Struct, array_like=True, frozen=True):
    """The answer to a ``RelayQuestion``."""

    # This says why the dial-back failed. It is "" after a success, and None if no dial-back was tried.
    failure: Annotated[str, Meta(max_length=MAX_DETAIL)] | None = None
    # The answering node can dial these other relays.
    relays: Annotated[tuple[Contact, ...], Meta(max_length=MAX_HINTS)] = ()
    offers_relay: bool = False
    # The answering node relays at this offset from its first port. It is 0 if no port is open for that.
    offset: Annotated[int, Meta(ge=0, le=9)] = 0


class PathReport(Struct, array_like=True, frozen=True):
    """Tells ``target``, through a third member, that ``caller`` cannot dial it."""

    caller: Contact
    target: Name
    # The caller would give this answer if it were asked to dial back.
    answer: DialBack
    # A failure is lasting if earlier reports have not helped.
    is_lasting: bool = False


class HandshakeRequest(Struct, array_like=True, frozen=True, tag=16):
    """Identify this node, with proof, and ask to be accepted.

    Every version of zmesh must be able to read this message and its ``Rejection``, or it could not report a mismatch.
    """

    # The array holds the dialler's protocol version.
    version: tuple[Count]
    mesh_id: MachineId
    certificate: CertificateChain
    contact: Contact
    # This holds the digest of the rulings that the dialler knows.
    rulings: Unsigned = 0
    question: RelayQuestion = RelayQuestion.NOTHING
    report: PathReport | None = None
    home: HomeClaim | None = None


class Welcome(Struct, array_like=True, frozen=True, tag=17):
    """Accept the dialler, and identify the answering node."""

    certificate: CertificateChain
    contact: Contact
    rulings: RulingList = ()
    # The request came from this address, as the answering node saw it.
    seen_at: Label = ""
    dial_back: DialBack | None = None
    # Only a node with the keys of the dialler's machine answers its claim.
    home: HomeAnswer | None = None
    # A member elsewhere has the dialler's name, and so may be a copy of it.
    namesake: Contact | None = None


class Rejection(Struct, array_like=True, frozen=True, tag=18):
    """Refuse the dialler."""

    code: ReasonCode
    detail: Annotated[str, Meta(max_length=MAX_DETAIL)]
    # With the code "superseded", this gives the incarnation in which the name's last node ended. It is 0 while a node
    # of that name is running.
    incarnation: Count = 0
    rulings: RulingList = ()
    # With the code "version", these give the protocol version and the name of the answering node.
    version: Count = 0
    node_id: Name | None = None
    # These two fields are as in a ``Welcome``.
    home: HomeAnswer | None = None
    namesake: Contact | None = None


class Enrol(Struct, array_like=True, frozen=True, tag=19):
    """Ask for membership with an invitation."""

    invitation_id: Annotated[bytes, Meta(min_length=16, max_length=16)]
    name: Name
    # The CURVE key is encoded in Z85.
    curve_public: Annotated[bytes, Meta(min_length=40, max_length=40)]
    signing_public: Annotated[bytes, Meta(min_length=32, max_length=32)]
    proof: Annotated[bytes, Meta(min_length=32, max_length=32)]
    # This holds the digest of the rulings that the dialler knows.
    rulings: Unsigned = 0
    # If this is set and the name is taken, the CA refuses the request instead of adding a number to the name.
    needs_name: bool = False


class SealedEnrolment(Struct, array_like=True, frozen=True, tag=20):
    """Grant membership. The certificate and the mesh's gate secret are sealed to the new member's key."""

    sealed: Annotated[bytes, Meta(max_length=8192)]
    rulings: RulingList = ()


class Renew(Struct, array_like=True, frozen=True, tag=21):
    """Ask for a new certificate for the same keys, while the old one is valid. It is answered like ``Enrol``."""

    certificate: CertificateChain
    # This holds the digest of the rulings that the dialler knows.
    rulings: Unsigned = 0


HandshakeMessage = HandshakeRequest | Welcome | Rejection | Enrol | SealedEnrolment | Renew


# -- effects of the ``Dialler``, to be carried out in this order -------------------------------------------------------


class OpenDial(Struct, frozen=True):
    """Connect to this introduction port, and send a ``HandshakeRequest``."""

    dial: int
    host: str
    port: int


class CloseDial(Struct, frozen=True):
    """Close the connection of this dial."""

    dial: int


class DialSucceeded(Struct, frozen=True):
    """The node answered at ``host``."""

    contact: Contact
    host: str
    port: int


class DialFailed(Struct, frozen=True):
    """The node answered at none of its addresses."""

    node_id: str
    reason: str


class SeedUnanswered(Struct, frozen=True):
    """No node of the mesh answered at an address that the user gave. The dialler will try again."""

    host: str
    port: int
    reason: str


DialEffect = OpenDial | CloseDial | DialSucceeded | DialFailed | SeedUnanswered


# A returning node waits at most this long for a second node's list of revocations.
ADMISSION_DELAY_S = 1.0


class AdmissionDelay:
    """Decides whom a returning node may admit before it has heard which nodes were revoked while it was away.

    The first node that answers may itself be revoked. So each node must wait until another one has sent its rulings,
    but not for long: there may be no third node.
    """

    def __init__(self, now: float, *, is_informed: bool) -> None:
        """Start the delay, unless ``is_informed`` says that this node has missed no revocations."""
        self.until = now if is_informed else now + ADMISSION_DELAY_S
        self._rulings_from: dict[str, None] = {}

    def must_wait(self, now: float, node_id: str) -> bool:
        """Whether to wait before admitting the given node, because it may have been revoked."""
        return now < self.until and not (self._rulings_from.keys() - {node_id})

    def add_rulings_from(self, now: float, node_id: str) -> bool:
        """Record that the given node's rulings are all known here. Returns whether to retry the waiting nodes."""
        is_new = now < self.until and node_id not in self._rulings_from
        if is_new:
            self._rulings_from[node_id] = None
        return is_new


# Connecting and the handshake may each take 3 s at worst, but together they normally take less than 10 ms.
DIAL_TIMEOUT_S = 4.0
# A dial that is connected stays open for this many timeouts: a new one would be last in a busy node's queue.
SLOW_DIAL_TIMEOUTS = 5
# At most this many dials are open at once. The others wait, so that a flood of addresses cannot exhaust the sockets.
MAX_DIALS = 64
MAX_SEEDS = 256
# This many addresses of lost members are remembered. Older ones have usually expired from discovery.
MAX_LOST_ADDRESSES = 1024
# Callers recognize these two reasons for a failed dial by their text.
NO_ANSWER = "no answer"
OWN_ADDRESS = "this node has the same address"
# The code of a refusal because either node is a copy of a machine, or waits for one.
COPIED_MACHINE = "copied_machine"
# These refusals can end without any action by this node.
TRANSIENT_REFUSALS = frozenset(("expired", "not_yet_valid", "duplicate_name", "superseded", "revoked", COPIED_MACHINE))

# A target is identified by a node's name, or by a seed's address.
_Key = str | tuple[str, int]


class _DialTarget(Struct):
    """A node or a seed to dial. It passes through these phases:

        queued      ``is_queued``     it is dialled as soon as ``MAX_DIALS`` allows it
        dialling    ``dials``         one dial per address is open
        failed      ``retry_at``      it is queued again at that time
        answered    ``answered_by``   it rests until that node is lost, and then gets a ``retry_at``

    Only a persistent seed reaches the last two. Every other target is deleted when it fails or answers.
    """

    key: _Key
    addresses: tuple[tuple[str, int], ...]
    is_persistent: bool = False
    is_queued: bool = True

    # -- while it is dialled
    # The port of each open dial, by the dial's number.
    dials: dict[int, int] = field(default_factory=dict)
    deadline: float = 0.0
    # How often the deadline was extended, because a dial was connected.
    extensions: int = 0
    failure_reason: str = NO_ANSWER

    # -- only for seeds
    retry_at: float | None = None
    failures: int = 0
    answered_by: str = ""
    # Silence is reported to the user only until a node has answered here or at one of its other addresses.
    is_silence_excused: bool = False
    # These seeds come from the same host name or announcement.
    alternatives: tuple[tuple[str, int], ...] = ()

    @property
    def is_seed(self) -> bool:
        """Whether the target is an address at which any node may answer, and not a particular node."""
        return isinstance(self.key, tuple)


class Dialler:
    """Decides which nodes to dial, where, and when to retry. Inputs take the time and return effects, in order.

    A target is either a node or a seed. A node is dialled at all its addresses at once, and its first welcome wins. A
    seed is an address without a name, where any node may answer. Each address has its own connection, so that one that
    does not answer delays no other.
    """

    def __init__(
        self, redial_interval_s: float, redial_interval_max_s: float, random: random.Random, timeout_scale: float = 1.0
    ) -> None:
        self._timeout_s = DIAL_TIMEOUT_S * timeout_scale
        self._redial = Backoff(redial_interval_s, redial_interval_max_s)
        self._random = random
        self._targets: dict[_Key, _DialTarget] = {}
        self._target_by_dial: dict[int, _DialTarget] = {}
        self._lost_addresses: BoundedTable[tuple[str, int], None] = BoundedTable(MAX_LOST_ADDRESSES)
        self._last_dial = 0
        self._now = float("-inf")
        self._effects: list[DialEffect] = []

    def next_deadline(self) -> float | None:
        times = [target.deadline for target in self._targets.values() if target.dials]
        times += [target.retry_at for target in self._targets.values() if target.retry_at is not None]
        return min(times, default=None)

    def is_open(self, dial: int) -> bool:
        """Whether an answer to this dial still matters."""
        return dial in self._target_by_dial

    def is_overdue(self, dial: int) -> bool:
        """Whether this dial was reported as failed, and stays open for a late answer."""
        target = self._target_by_dial.get(dial)
        return target is not None and target.extensions > 0

    def dials_to(self, node_id: str) -> list[int]:
        """Return the open dials to the given node."""
        target = self._targets.get(node_id)
        return [] if target is None else list(target.dials)

    # -- dials and their outcomes --------------------------------------------------------------------------------------

    def dial_node(self, now: float, contact: Contact, hosts: Sequence[str | tuple[str, int]]) -> list[DialEffect]:
        """Dial a node at all the given hosts, replacing any running dial to it at other addresses.

        A host without a port is dialled at the contact's introduction port.
        """
        self._begin(now)
        targets = ((host, contact.introduction_port) if isinstance(host, str) else host for host in hosts)
        addresses = tuple(dict.fromkeys(targets))[:MAX_DIALS]
        previous = self._targets.get(contact.node_id)
        if previous is None or previous.addresses != addresses:
            if previous is not None:
                self._close(previous)
            self._targets[contact.node_id] = _DialTarget(contact.node_id, addresses)
        return self._end()

    def dial_address(self, now: float, host: str, port: int, *, persistent: bool) -> list[DialEffect]:
        """Dial an address. With ``persistent``, retry until a node answers, and dial again after that node is gone.

        Without it, the address is dialled once, even if it is a seed that has answered before: the caller needs a new
        handshake, for example to replace a route through a relay.
        """
        self._begin(now)
        target = self._targets.get((host, port))
        if target is not None:
            target.is_persistent |= persistent
            if not persistent and not target.dials and target.retry_at is None:
                target.is_queued = True
        elif len(self._targets) < MAX_SEEDS:
            self._targets[host, port] = _DialTarget(
                key=(host, port), addresses=((host, port),), is_persistent=persistent
            )
        return self._end()

    def answered(self, now: float, dial: int, contact: Contact, host: str) -> list[DialEffect]:
        """Process a welcome from this node, whose certificate was verified."""
        self._begin(now)
        target = self._target_by_dial.get(dial)
        if target is None:
            return self._end()
        if target.is_seed or target.key == contact.node_id:
            port = target.dials[dial]
            self._mark_answered(target, contact.node_id)
            for address in target.alternatives:
                if address in self._targets:
                    self._targets[address].is_silence_excused = True
            self._effects.append(DialSucceeded(contact, host, port))
        else:
            self._fail_dial(target, dial, f"a different node, {contact.node_id}, answered at that address")
        return self._end()

    def rejected(self, now: float, dial: int, code: str, reason: str) -> list[DialEffect]:
        """Process a refusal or a failure. The code "self" means that the address is this node's own.

        If a seed refuses for a reason that will pass (a wrong clock, an expired certificate, a name still in use), it
        is dialled until it accepts, without backoff.
        """
        self._begin(now)
        target = self._target_by_dial.get(dial)
        if target is None:
            return self._end()
        if code == "self" and target.is_seed:
            self._close(target)
            del self._targets[target.key]
        else:
            if code in TRANSIENT_REFUSALS and target.is_seed:
                target.is_persistent = True
                target.failures = 0
            self._fail_dial(target, dial, reason)
        return self._end()

    def explain(self, dial: int, reason: str) -> None:
        """Set the reason to report if this dial fails."""
        target = self._target_by_dial.get(dial)
        if target is not None:
            target.failure_reason = reason

    # -- seeds ---------------------------------------------------------------------------------------------------------

    def group(self, addresses: Sequence[tuple[str, int]]) -> None:
        """Treat these seeds as alternatives: once one of them has answered, the silence of the others is no fault."""
        targets = [self._targets[address] for address in addresses if address in self._targets]
        for target in targets:
            target.alternatives = tuple(addresses)
            target.is_silence_excused = any(other.is_silence_excused for other in targets)

    def met(self, now: float, node_id: str, addresses: Sequence[tuple[str, int]]) -> list[DialEffect]:
        """Update the seeds at ``addresses``, which belong to a node that has just answered.

        One working address is enough. If the node has answered as a seed, its other addresses are not dialled again
        until it is lost. Otherwise they are still dialled, because a private address may belong to another machine too,
        but their silence is no longer reported.
        """
        self._begin(now)
        has_answered_as_seed = any(target.answered_by == node_id for target in self._targets.values())
        for address in addresses:
            target = self._targets.get(address)
            if target is None or not target.is_persistent or target.answered_by:
                continue
            target.is_silence_excused = True
            if has_answered_as_seed:
                target.retry_at = None
                self._mark_answered(target, node_id)
        return self._end()

    def forget_address(self, now: float, host: str, port: int) -> list[DialEffect]:
        """Stop dialling this address."""
        self._begin(now)
        target = self._targets.pop((host, port), None)
        if target is not None:
            self._close(target)
        return self._end()

    def lost(self, now: float, node_id: str, addresses: Sequence[tuple[str, int]] = ()) -> list[DialEffect]:
        """Process the loss of a node: schedule a new dial of each persistent seed at which it had answered.

        Discovery may list the node's ``addresses`` long after it has ended, so their silence is no longer reported.
        """
        self._begin(now)
        for address in addresses:
            self._lost_addresses.put(address, None, as_newest=True)
        for target in self._targets.values():
            if target.answered_by == node_id:
                target.answered_by = ""
                target.failures = 0
                self._retry_later(target)
        return self._end()

    # -- all targets ---------------------------------------------------------------------------------------------------

    def reset(self, now: float) -> list[DialEffect]:
        """Process a change of this node's network by restarting all running and scheduled dials at once."""
        self._begin(now)
        for target in self._targets.values():
            if target.dials or target.retry_at is not None:
                self._close(target)
                target.retry_at = None
                target.failures = 0
                target.is_queued = True
        return self._end()

    def handle_timeout(self, now: float, connected: Container[int] = ()) -> list[DialEffect]:
        """End dials that took too long, and start due retries. The ``connected`` dials wait for a late answer."""
        self._begin(now)
        for target in list(self._targets.values()):
            if target.dials and target.deadline <= now:
                self._time_out(target, any(dial in connected for dial in target.dials))
            elif target.retry_at is not None and target.retry_at <= now:
                target.retry_at = None
                target.is_queued = True
        return self._end()

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _begin(self, now: float) -> None:
        check(now >= self._now, f"the monotonic time went back from {self._now} to {now}")
        self._now = now
        self._effects = []

    def _end(self) -> list[DialEffect]:
        """Finish an input: dial the queued targets, as far as ``MAX_DIALS`` allows, and return the effects."""
        for target in self._targets.values():
            if target.is_queued and len(self._target_by_dial) + len(target.addresses) <= MAX_DIALS:
                self._open(target)
        return self._effects

    def _open(self, target: _DialTarget) -> None:
        target.is_queued = False
        target.deadline = self._now + self._timeout_s
        target.failure_reason = NO_ANSWER
        target.extensions = 0
        for host, port in target.addresses:
            self._last_dial += 1
            target.dials[self._last_dial] = port
            self._target_by_dial[self._last_dial] = target
            self._effects.append(OpenDial(self._last_dial, host, port))

    def _close(self, target: _DialTarget) -> None:
        for dial in target.dials:
            del self._target_by_dial[dial]
            self._effects.append(CloseDial(dial))
        target.dials.clear()
        target.is_queued = False

    def _mark_answered(self, target: _DialTarget, answered_by: str) -> None:
        self._close(target)
        target.answered_by = answered_by
        target.is_silence_excused = True
        target.failures = 0
        if not target.is_persistent:
            del self._targets[target.key]

    def _fail_dial(self, target: _DialTarget, dial: int, reason: str) -> None:
        target.failure_reason = reason
        del target.dials[dial]
        del self._target_by_dial[dial]
        self._effects.append(CloseDial(dial))
        if not target.dials:
            self._fail_target(target)

    def _time_out(self, target: _DialTarget, is_connected: bool) -> None:
        """Fail a target whose deadline has passed. If it is connected, report it once, but keep waiting for a while."""
        if not is_connected or target.extensions + 1 >= SLOW_DIAL_TIMEOUTS:
            self._fail_target(target)
            return
        if not target.extensions:
            self._report(target)
        target.extensions += 1
        target.deadline = self._now + self._timeout_s

    def _fail_target(self, target: _DialTarget) -> None:
        self._close(target)
        target.failures += 1
        if target.is_persistent:
            self._retry_later(target)
        else:
            del self._targets[target.key]
        self._report(target)

    def _report(self, target: _DialTarget) -> None:
        if isinstance(target.key, str):
            self._effects.append(DialFailed(target.key, target.failure_reason))
        elif target.is_persistent and not (target.is_silence_excused or self._had_lost_member(target)):
            self._effects.append(SeedUnanswered(*target.key, target.failure_reason))

    def _had_lost_member(self, seed: _DialTarget) -> bool:
        return any(address in self._lost_addresses for address in (*seed.addresses, *seed.alternatives))

    def _retry_later(self, target: _DialTarget) -> None:
        target.retry_at = self._now + self._redial.pause_s(target.failures, self._random)
