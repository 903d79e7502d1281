"""Checks whether a node can be dialled directly, that is, without a relay.

An open port is not enough, since another machine may have the same private address. So the node must answer a
handshake there, and then its other three ports must be open too.

A node listens on four consecutive ports: for handshakes, the control plane, data and publishing. Its address names the
first. A *probe* is a plain TCP connection that tests whether a port is open.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct, field

from zmesh.base.config import PORTS_PER_NODE, endpoint_of
from zmesh.base.records import MAX_HOSTS, Contact, addresses_of
from zmesh.errors import ProtocolViolation
from zmesh.node.control.connections import PortProbes, Resolver
from zmesh.node.control.context import ControlContext
from zmesh.node.control.handshake.sockets import DialFailure, HandshakeSockets
from zmesh.registry.discovery.addresses import is_loopback, is_numeric
from zmesh.registry.protocol.codec import decode_answer
from zmesh.registry.protocol.handshake import DIAL_TIMEOUT_S, HandshakeRequest, Rejection, Welcome
from zmesh.registry.protocol.messages import ProbeOutcome
from zmesh.transport.interfaces import ControlAddress

# The limit on concurrent checks. A check with this many waiting callers is also no longer restarted.
MAX_CHECKS: Final = 16
# A check waits this long beyond its deadline, in case this thread was stalled and has not read the answers yet.
LATE_GRACE_S: Final = 0.02
MAX_SHOWN_ADDRESSES: Final = 3

Address = tuple[str, int]


class DialResult(Struct, frozen=True):
    """The result of a check: the address at which the node answered, or else None and the reason for the failure."""

    address: Address | None
    failure: str = ""
    # Something has accepted a connection, but has not answered the handshake in time.
    may_be_busy: bool = False


class _DialCheck(Struct, eq=False):
    """The progress of one check at all addresses of a node.

    The addresses share one ``deadline``. Each new step extends it as far as that step needs: ``wait_s`` for a probe,
    and a timeout of its own for a lookup or a handshake. The extra time is taken back when only probes are left.
    """

    contact: Contact
    wait_s: float
    deadline: float
    callbacks: list[Callable[[DialResult], None]]
    # The error that is reported for each address, unless it makes further progress.
    errors: dict[Address, str] = field(default_factory=dict)
    # A lookup, a probe or a handshake is running for each of these addresses.
    pending: set[Address] = field(default_factory=set)
    # The deadline has passed, and the check is in its grace period (see ``LATE_GRACE_S``).
    is_late: bool = False


class _ProbedPort(NamedTuple):
    """The target of an open probe: the port that is ``port_offset`` after the one in ``address``."""

    check: _DialCheck
    address: Address
    port_offset: int


class DirectChecks:
    """The running checks, at most one for each node. For the control thread only.

    A check tries all addresses of the node at once. At each it probes the first port, makes a handshake, and probes the
    other three ports. The first address that passes all steps ends the check.
    """

    def __init__(self, context: ControlContext, request: Callable[[], HandshakeRequest]) -> None:
        self._reactor = context.reactor
        self._clock = context.clock
        self._request = request
        # A handshake or a DNS lookup may take this long.
        self._answer_timeout_s = DIAL_TIMEOUT_S * context.settings.timeout_scale
        self._dials = HandshakeSockets(context, request, self._handshake_answered, self._handshake_failed, _ignore)
        # Probes get an infinite timeout, because the deadline of their check ends them.
        self._probes = PortProbes(context.reactor, context.clock, float("inf"), self._probed, MAX_CHECKS * MAX_HOSTS)
        self._resolver = Resolver()
        self._checks: dict[str, _DialCheck] = {}
        self._numbers = itertools.count(1)
        # The check of each open handshake, by the handshake's number.
        self._check_of_dial: dict[int, _DialCheck] = {}
        self._probed_ports: dict[str, _ProbedPort] = {}

    def check(self, contact: Contact, wait_s: float, done: Callable[[DialResult], None]) -> bool:
        """Begin a check, in which each connection may take ``wait_s``. Returns False if too many are running."""
        earlier = self._checks.get(contact.node_id)
        if earlier is None and len(self._checks) >= MAX_CHECKS:
            return False
        if earlier is not None and len(earlier.callbacks) >= MAX_CHECKS:
            return False
        callbacks = [done]
        # A running check is restarted, because it may have begun before the path existed.
        if earlier is not None:
            callbacks = [*earlier.callbacks, done]
            self._close(earlier)
        check = self._checks[contact.node_id] = _DialCheck(contact, wait_s, self._clock() + wait_s, callbacks)
        is_local = contact.machine == self._request().contact.machine
        addresses = addresses_of(contact)
        # The loopback address of another machine would lead to this one, so try it only if the node has no other.
        usable = [(host, port) for host, port in addresses if is_local or not is_loopback(host)]
        for host, port in usable or addresses:
            if is_numeric(host):
                self._probe(check, (host, port), port_offset=0)
            else:
                self._look_up(check, (host, port))
        # A node without addresses fails at once. The call is deferred, so that ``done`` runs only after this returns.
        self._reactor.call(partial(self._end_if_all_failed, check))
        return True

    def join(self, contact: Contact, wait_s: float, done: Callable[[DialResult], None]) -> bool:
        """Like ``check``, but share a running check of the same contact instead of restarting it.

        A check that callers kept restarting would never finish.
        """
        running = self._checks.get(contact.node_id)
        if running is None or running.contact != contact:
            return self.check(contact, wait_s, done)
        running.callbacks.append(done)
        return True

    def next_deadline(self) -> float | None:
        if not self._checks:
            return None
        return min(check.deadline for check in self._checks.values())

    def handle_timeout(self) -> None:
        now = self._clock()
        for check in [check for check in self._checks.values() if check.deadline <= now]:
            if check.is_late:
                self._end(check, None)
            else:
                check.is_late = True
                check.deadline = now + LATE_GRACE_S

    def close(self) -> None:
        for check in list(self._checks.values()):
            self._close(check)

    def _begin_step(self, check: _DialCheck, address: Address, error: str, wait_s: float) -> None:
        """Wait for the next step at an address. ``error`` is reported if that step times out."""
        check.pending.add(address)
        check.errors[address] = error
        check.is_late = False
        check.deadline = max(check.deadline, self._clock() + wait_s)

    def _look_up(self, check: _DialCheck, address: Address) -> None:
        name, port = address

        def looked_up(found: tuple[str, ...], error: str) -> None:
            if self._checks.get(check.contact.node_id) is check:
                for host in found:
                    self._probe(check, (host, port), port_offset=0)
                # The name itself is no longer pending. After a successful lookup, ``error`` is "", which is not
                # reported, and the probes above keep the check running.
                self._give_up_address(check, address, error)

        self._begin_step(check, address, "the DNS lookup timed out", self._answer_timeout_s)
        self._resolver.resolve(name, lambda *result: self._reactor.call(partial(looked_up, *result)))

    def _probe(self, check: _DialCheck, address: Address, port_offset: int) -> None:
        key = str(next(self._numbers))
        host, first_port = address
        port = first_port + port_offset
        error = f"port {port} does not respond" if port_offset else "no response"
        self._begin_step(check, address, error, check.wait_s)
        self._probed_ports[key] = _ProbedPort(check, address, port_offset)
        self._probes.probe(key, ControlAddress(host, min(port, 65_535), curve_public=b""))

    def _probed(self, key: str, outcome: ProbeOutcome) -> None:
        """Take the next step after a port probe: a handshake for the first port, and else a probe of the next port."""
        if key not in self._probed_ports:
            return
        check, address, port_offset = self._probed_ports.pop(key)
        if outcome is ProbeOutcome.REFUSED:
            _, first_port = address
            self._give_up_address(check, address, f"port {first_port + port_offset} is closed")
        elif outcome is ProbeOutcome.SILENT:
            self._give_up_address(check, address, "no route to host")
        elif not port_offset:
            dial = next(self._numbers)
            self._check_of_dial[dial] = check
            self._begin_step(check, address, DialFailure.SILENT.value, self._answer_timeout_s)
            self._dials.open(dial, *address)
        elif port_offset + 1 < PORTS_PER_NODE:
            self._probe(check, address, port_offset + 1)
        else:
            self._end(check, address)

    def _handshake_answered(self, dial: int, address: Address, frame: bytes) -> None:
        """Handle the answer to a handshake. If the expected node has answered, go on to probe its second port."""
        check = self._check_of_dial.pop(dial)
        self._dials.close(dial)
        try:
            answer = decode_answer(frame)
        except ProtocolViolation:
            answer = None
        if isinstance(answer, Welcome) and answer.contact.node_id == check.contact.node_id:
            if check.pending == {address}:
                # Nothing else is awaited, so the next probe alone sets the deadline.
                check.deadline = 0.0
            self._probe(check, address, port_offset=1)
        elif isinstance(answer, Rejection) and answer.code != "self":
            self._give_up_address(check, address, f"the handshake was refused ({answer.code})")
        else:
            # This includes the rejection "self", which means that this node has dialled itself.
            self._give_up_address(check, address, "a different node is listening at that address")

    def _handshake_failed(self, dial: int, address: Address, failure: DialFailure) -> None:
        check = self._check_of_dial.pop(dial, None)
        if check is not None:
            self._dials.close(dial)
            self._give_up_address(check, address, failure.value)

    def _give_up_address(self, check: _DialCheck, address: Address, error: str) -> None:
        check.pending.discard(address)
        check.errors[address] = error
        has_handshake = check in self._check_of_dial.values()
        if not has_handshake and all(is_numeric(host) for host, _ in check.pending):
            # Only probes are left, which get less time than handshakes and lookups.
            check.deadline = min(check.deadline, self._clock() + check.wait_s)
        self._end_if_all_failed(check)

    def _end_if_all_failed(self, check: _DialCheck) -> None:
        if not check.pending:
            self._end(check, None)

    def _end(self, check: _DialCheck, address: Address | None) -> None:
        """Finish a check, and call its callbacks. ``address`` is where the node has answered, or None on failure."""
        if self._checks.get(check.contact.node_id) is not check:
            return  # It has ended, or the callback of another check has restarted it.
        self._close(check)
        errors = [f"at {endpoint_of(*tried)} {error}" for tried, error in check.errors.items() if error]
        error = ", ".join(errors[:MAX_SHOWN_ADDRESSES]) or "it advertises no address"
        may_be_busy = DialFailure.SILENT.value in check.errors.values()
        for done in check.callbacks:
            done(DialResult(None, error, may_be_busy) if address is None else DialResult(address))

    def _close(self, check: _DialCheck) -> None:
        del self._checks[check.contact.node_id]
        for dial in [dial for dial, owner in self._check_of_dial.items() if owner is check]:
            del self._check_of_dial[dial]
            self._dials.close(dial)
        for key in [key for key, probe in self._probed_ports.items() if probe.check is check]:
            del self._probed_ports[key]
            self._probes.cancel(key)


def _ignore(_dial: int, _reason: str) -> None:
    """Ignore a failed lookup. None can happen, because ``DirectChecks`` resolves names before it dials."""
