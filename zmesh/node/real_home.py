"""The keys and the certificate of a real node: how the node gets them, and how it keeps them valid.

1. ``take_identity`` makes this machine a member of a mesh. A new machine either founds a mesh, or *enrols* in one: it
   redeems a join string for a certificate from the mesh's certificate authority (CA).
2. The same function locks a node name, so that no other process uses it. That lock is the *claim*.
3. The result is a ``KeystoreHome``, through which the node uses its key directory.
4. While the node runs, ``CertificateRenewal`` replaces the certificate before it expires.

*Rulings* are the CA's signed decisions, such as revocations. An *ephemeral* machine, such as a container, is
*forgotten* once it is gone: its certificate is cancelled, and it must enrol again.

The machine that has founded the mesh, the *founder*, holds the root CA key. It can give other machines a *delegation*,
with which they issue certificates too. A machine's ``AuthorityPart`` says whether it has the root key, a delegation, or
neither.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct

from zmesh.base.config import (
    NetworkConfig,
)
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.model import now_ms
from zmesh.base.process.open_files import is_caused_by_file_limit
from zmesh.base.process.threads import in_thread
from zmesh.base.process.timers import Timers, earliest
from zmesh.base.records import AuthorityPart
from zmesh.base.system import try_lock
from zmesh.errors import InvitationError, KeystoreError
from zmesh.messaging.durable.tables import MessageFile, MessageStorage
from zmesh.node.control.handshake.enrolment import RevokedKeys, enrol, renew
from zmesh.node.environment import CertificateIssuer
from zmesh.security import (
    RENEW_AHEAD_MS,
    Authority,
    CertificateRefused,
    Enrolment,
    Identity,
    IdentityLock,
    Invitation,
    Keystore,
    NodeKeys,
    RunningNode,
    Verifier,
    parse_join_string,
)
from zmesh.security.auditing.log import AuditFiles
from zmesh.security.ca.administration import Administration
from zmesh.security.ca.inventory import Inventory
from zmesh.security.crypto.certificates import decode_chain, is_ephemeral
from zmesh.security.founding import create_mesh_if_needed
from zmesh.security.node_identities import StoredNode
from zmesh.security.protocol.chains import CLOCK_GRACE_MS, show_span
from zmesh.security.rulings_file import Rulings
from zmesh.state.storage import StateStorage, VoterMemory

logger = logging.getLogger("zmesh.zeromq.planes")

# These are the timeouts of the two requests to a CA: for the first certificate, and for a renewal.
ENROL_TIMEOUT_S: Final = 15.0
RENEW_TIMEOUT_S: Final = 5.0
# At this interval, a node checks whether another process of its machine is still enrolling.
ENROL_POLL_S: Final = 0.02


# -- taking an identity ------------------------------------------------------------------------------------------------


def take_identity(config: NetworkConfig, is_abandoned: Callable[[], bool] = lambda: False) -> KeystoreHome:
    """Make this machine a member as configured: found a mesh, enrol in one, or use the existing keys.

    Blocks on the disk and, when it enrols, on the network; that ends early if ``is_abandoned`` becomes true. Raises
    ``InvitationError``, ``KeystoreError``, ``ConfigurationError``.
    """
    invitation = parse_join_string(config.join) if config.join is not None else None
    if invitation is not None:
        keystore = Keystore(config.home, config.mesh or invitation.mesh)
        if not config.client:
            keystore.check_key()  # Check the key before the invitation is used up.
        with _enrolment_lock(config, is_abandoned):
            _Enroller(keystore, invitation, config, is_abandoned).run()
    else:
        keystore = Keystore(config.home, config.mesh_name)
        creation_message = create_mesh_if_needed(config)
        if creation_message:
            logger.info("%s", creation_message)
    claim = _claim_name(keystore, config)
    try:
        _check_not_forgotten(keystore, claim.identity)
    except BaseException:
        claim.release()
        raise
    joined_at = (*invitation.addresses, *config.bootstrap) if invitation is not None else ()
    return KeystoreHome(keystore, claim, joined_at)


def _claim_name(keystore: Keystore, config: NetworkConfig) -> IdentityLock:
    """Lock the name under which the node will run.

    A machine may use only names that its certificate covers. For example, the node "web" on the enrolled machine "desk"
    gets the full name "desk/web". ``lock_name(None)`` lets the keystore choose a free name.
    """
    lock_name = partial(keystore.claim, client=config.client, now_ms=now_ms())
    if config.node_id is None:
        return lock_name(None)
    full_name = keystore.full_name(config.node_id, now_ms())
    preferred = full_name
    if not config.client:
        preferred = _name_on_ephemeral(keystore, config.node_id) or full_name
    # ``found_elsewhere`` lists the settings that come from environment variables or the settings file. Several nodes of
    # a machine may share those, so if another node already has the name, this one takes a free name.
    if "node_id" in config.found_elsewhere and preferred in [node.node_id for node in keystore.running()]:
        return lock_name(None)
    try:
        return lock_name(preferred)
    except KeystoreError:
        # Only one node can have an ephemeral machine's own name. The others are named as on any other machine.
        if not full_name.startswith(f"{preferred}/"):
            raise
    return lock_name(full_name)


def _check_not_forgotten(keystore: Keystore, identity: Identity) -> None:
    """Raise ``InvitationError`` if the mesh has forgotten this machine.

    Unlike a revocation, forgetting is never undone, so the node would run without ever reaching another one.
    """
    rulings = keystore.rulings()
    if rulings.is_forgotten(identity.certificate):
        raise InvitationError(Verifier(*rulings.mesh, rulings).revocation_of(identity.certificate))


def _name_on_ephemeral(keystore: Keystore, node_id: str) -> str | None:
    """Return ``node_id`` with its machine part replaced by this ephemeral machine's name, or None if not ephemeral.

    The CA may have admitted the machine under another name than the configured one. If that name is "box", then "web"
    becomes "box", and "web/2" becomes "box/2".
    """
    machine = _ephemeral_machine(keystore)
    _, slash, suffix = node_id.partition("/")
    return None if machine is None else f"{machine}{slash}{suffix}"


def _ephemeral_machine(keystore: Keystore) -> str | None:
    """Return this machine's name if it is ephemeral, and otherwise None. Its latest admission decides."""
    if not keystore.exists() or keystore.has_authority():
        return None
    certificates = keystore.inventory().own
    if not certificates:
        return None
    latest = max(certificates, key=lambda name: _issued_ms(certificates[name]))
    return latest if is_ephemeral(certificates[latest]) else None


def _issued_ms(certificate: bytes) -> int:
    """Return the time from which an encoded certificate is valid."""
    return decode_chain(certificate)[0].certificate.not_before_ms


# -- enrolment ---------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _enrolment_lock(config: NetworkConfig, is_abandoned: Callable[[], bool]) -> Iterator[None]:
    """Let only one process at a time enrol with this join string and home directory.

    A server's workers all start with the same join string, which admits only one set of keys. The first worker uses the
    string, and the others then find that the machine is already a member.
    """
    digest = hashlib.blake2b(os.fsencode(f"{config.home.absolute()} {config.join}"), digest_size=16).hexdigest()
    until = time.monotonic() + ENROL_TIMEOUT_S
    lock = None
    with contextlib.suppress(OSError):  # If locking fails, the first worker is still admitted.
        while True:
            lock = try_lock(f"zmesh-enrol-{digest}")
            if lock is not None or time.monotonic() >= until or is_abandoned():
                break
            time.sleep(ENROL_POLL_S)
    with lock or contextlib.nullcontext():
        yield


class _Enroller:
    """Does what a join string means for this machine. All methods block.

    A service or a container passes the same join string at every start, so the machine is often a member already:

    - A machine that is no member, or that the mesh has forgotten, asks for a certificate.
    - An ephemeral member first finds out whether the mesh has forgotten it.
    - Any other member uses the string only to get a further name, or to renew its certificate.
    """

    def __init__(
        self, keystore: Keystore, invitation: Invitation, config: NetworkConfig, is_abandoned: Callable[[], bool]
    ) -> None:
        self._keystore = keystore
        self._invitation = invitation
        self._config = config
        self._is_abandoned = is_abandoned

    def run(self) -> None:
        """Use the invitation as far as needed: to join, to rejoin, to renew the certificate, or to get another name."""
        if not self._keystore.is_member_by(self._invitation, now_ms()):
            if _is_known_as_forgotten(self._keystore):
                self._join_again()
            else:
                self._request_certificate()
            return

        if _ephemeral_machine(self._keystore) is not None:
            # The mesh may have forgotten this machine while none of its nodes was running.
            if not self._keystore.running() and self._was_forgotten():
                self._join_again()
            return

        wants_new_name = self._config.node_id not in (None, *self._keystore.names())
        if wants_new_name:
            self._ask_for_further_name()
        elif self._keystore.may_enrol_again(now_ms()):
            self._renew_by_invitation()
        else:
            logger.info(
                "this machine is already a member of the mesh %r, so the join string is not needed",
                self._invitation.mesh,
            )

    def _was_forgotten(self) -> bool:
        """Return whether the mesh has forgotten this ephemeral machine, by asking the CA to renew its certificate."""
        name = _ephemeral_machine(self._keystore) or ""
        _, keys = self._keystore.to_enrol(name)
        machine = StoredNode(name, keys, self._keystore.inventory().own[name])
        try:
            renewed = renew(
                self._keystore.whom_to_ask(self._invitation.addresses), machine, RENEW_TIMEOUT_S, self._is_abandoned
            )
        except RevokedKeys as error:
            logger.info("this machine is joining again: %s", error)
            return True
        except InvitationError as error:
            logger.info("this machine's certificate was not renewed: %s", error)
            return self._keystore.rulings().is_forgotten(machine.certificate)
        self._keystore.save_renewed(machine, renewed.certificate, now_ms())
        return False

    def _join_again(self) -> None:
        try:
            self._request_certificate(has_lost_name=True)
        except InvitationError as error:
            raise InvitationError(
                f"the mesh has forgotten this machine, and it could not join again: {error}"
            ) from None

    def _ask_for_further_name(self) -> None:
        """Enrol a machine that is already a member under an additional name.

        On failure there is no fallback to the name ``MACHINE/NAME``. That node would have the machine's rights, which
        may exceed those that the invitation gives.
        """
        try:
            self._request_certificate()
        except InvitationError as error:
            raise InvitationError(
                f"{error}. This machine is already a member: omit the join string to run {self._config.node_id!r} as "
                "one of its nodes"
            ) from None

    def _renew_by_invitation(self) -> None:
        """Try to renew a still valid certificate. A failure, for example from an old join string, is only logged."""
        try:
            self._request_certificate()
        except InvitationError as error:
            logger.warning("this machine's certificate was not renewed: %s", error)

    def _request_certificate(self, *, has_lost_name: bool = False) -> None:
        """Enrol with the invitation, and store the certificate. With ``has_lost_name``, new keys are used."""
        name, keys = self._keystore.to_enrol(self._config.node_id)
        if has_lost_name:
            keys = NodeKeys.generate()
        logger.info(
            "asking %s to admit this machine to the mesh %r",
            ", ".join(self._invitation.addresses),
            self._invitation.mesh,
        )
        ask = partial(
            enrol,
            self._invitation,
            name,
            timeout_s=ENROL_TIMEOUT_S,
            is_abandoned=self._is_abandoned,
            spare=self._config.bootstrap,
            needs_name=self._config.node_id is not None,
        )
        try:
            enrolled = ask(keys)
        except RevokedKeys:
            logger.info("the keys of %s were revoked: joining with new keys", name)
            enrolled = ask(NodeKeys.generate())
        self._keystore.save_enrolled(enrolled)
        _check_clock(self._invitation, enrolled)
        _check_assigned_name(self._config, enrolled)


def _is_known_as_forgotten(keystore: Keystore) -> bool:
    return keystore.exists() and any(map(keystore.rulings().is_forgotten, keystore.inventory().own.values()))


def _check_clock(invitation: Invitation, enrolled: Enrolment) -> None:
    """Check the new certificate. If it is not valid now, one of the two clocks is wrong. Raises ``InvitationError``."""
    now = now_ms()
    verifier = Verifier(invitation.mesh_id, invitation.authority_public)
    try:
        verifier.verify(enrolled.certificate, now)
    except CertificateRefused:
        issued_ms = _issued_ms(enrolled.certificate)
        raise InvitationError(
            f"this machine has joined the mesh {invitation.mesh!r} as {enrolled.name!r}, but its clock and the CA "
            f"machine's clock are {show_span(abs(now - issued_ms))} apart: correct the wrong one, and restart without "
            "a join string"
        ) from None


def _check_assigned_name(config: NetworkConfig, enrolled: Enrolment) -> None:
    """Raise ``KeystoreError`` if the CA has not granted the configured name. An ephemeral machine only warns."""
    if config.node_id in (None, enrolled.name):
        return
    if is_ephemeral(enrolled.certificate):
        logger.warning(
            "the name %r is in use or named by the policy, so this ephemeral machine is called %r",
            config.node_id,
            enrolled.name,
        )
    else:
        # The CA runs an older version, which assigns another name instead of refusing one that is taken.
        raise KeystoreError(
            f"another machine in the mesh is named {config.node_id!r}, so this one was admitted as {enrolled.name!r}: "
            f"restart it with --name {enrolled.name}, or without --name. If the name belonged to this machine before "
            f"it lost its keys, run `zmesh invite --name {config.node_id}` on the machine that created the mesh, and "
            f"join again with --name {config.node_id}"
        )


# -- the key directory -------------------------------------------------------------------------------------------------


class KeystoreHome(Struct, frozen=True):
    """Implements ``NodeHome`` with a key directory. That interface, in ``environment.py``, documents the methods."""

    keystore: Keystore
    claim: IdentityLock
    # The addresses from the join string and from ``bootstrap``. The tuple is empty without a join string.
    addresses: tuple[str, ...]

    @property
    def identity(self) -> Identity:
        """The node's name, keys and certificate. It changes when the certificate is renewed."""
        return self.claim.identity

    @property
    def incarnation(self) -> int:
        return self.claim.incarnation

    @property
    def directory(self) -> Path | None:
        path = self.claim.journal
        return None if path is None else path.parent

    @property
    def journal(self) -> MessageStorage | None:
        path = self.claim.journal
        return None if path is None else MessageFile(path)

    @property
    def state(self) -> StateStorage | None:
        files = self.claim.state
        return None if files is None else StateStorage.of(files)

    @property
    def audit(self) -> AuditFiles | None:
        return self.keystore.audit()

    @property
    def voters(self) -> VoterMemory:
        return VoterMemory(self.keystore.remembered_voters, self._remember_voters)

    async def _remember_voters(self, voters: Sequence[str]) -> None:
        # A client node has no state files, and must leave nothing on the disk.
        if self.claim.state is not None:
            await in_thread(self.keystore.remember_voters, voters)

    def strong_founder(self) -> tuple[bytes, str]:
        return self.authority().strong_founder(self.identity.node_id, now_ms())

    def idle_journals(self) -> Mapping[str, Path]:
        running = {self.identity.node_id, *(node.node_id for node in self.keystore.running())}
        return {name: path for name, path in self.keystore.journals().items() if name not in running}

    def bump_incarnation(self, above: int) -> int:
        return self.claim.renumber(now_ms(), above)

    def open_rulings(self) -> Rulings:
        return self.keystore.open_rulings()

    def administration(self) -> Administration:
        return self.keystore.administration()

    def inventory(self) -> Inventory | None:
        return self.keystore.inventory()

    def has_authority(self) -> bool:
        return self.keystore.has_authority()

    def is_alone(self) -> bool:
        return self.keystore.is_alone()

    def authority(self) -> Authority:
        return self.keystore.authority()

    def local_nodes(self) -> Sequence[RunningNode]:
        try:
            return self.keystore._running_at_once()
        except KeystoreError as error:
            # Without free descriptors, the nodes could not be dialled anyway. Callers read the list again later.
            if is_caused_by_file_limit(error):
                return ()
            raise

    def remembered(self) -> tuple[str, ...]:
        return self.claim.remembered() or self.keystore.remembered()

    async def remember(self, addresses: Sequence[str]) -> None:
        await in_thread(self.claim.remember, addresses)

    def load_quorum(self) -> bytes:
        return self.claim._load_quorum()

    async def save_quorum(self, data: bytes) -> None:
        await in_thread(self.claim._save_quorum, data)

    def announce(self, addresses: Sequence[str], relays: Sequence[str] = (), no_way: str = "") -> None:
        self.claim.announce(addresses, relays, no_way)

    def authority_part(self) -> AuthorityPart:
        return self.keystore.authority_part()

    async def keep_renewed(
        self,
        *,
        client: bool,
        renewed: Callable[[], None],
        incidents: IncidentLog,
        issuers: Callable[[], Sequence[CertificateIssuer]],
        timers: Timers,
    ) -> None:
        renewal = CertificateRenewal(
            self.keystore, self.claim, client=client, renewed=renewed, incidents=incidents, issuers=issuers
        )
        await renewal.run(sleep=lambda: timers.sleep_intervals(POLL_IDLE_INTERVALS))

    async def is_disk_full(self) -> bool:
        return await in_thread(self.keystore.is_disk_full)

    def release(self) -> None:
        self.claim.release()


# -- renewal of certificates -------------------------------------------------------------------------------------------

DAY_MS: Final = 86_400_000
CHECK_INTERVAL_S: Final = 3600.0
# An invalid certificate is checked this often, because the node cannot connect to any other until it is valid.
INVALID_INTERVAL_S: Final = 5.0
# Between the hourly checks, a node polls for changes of the clock and of the key directory. The period is a multiple of
# the interval at which an idle node's ``Timers`` wake up anyway, so that polling causes no extra wake-ups.
POLL_IDLE_INTERVALS: Final = 5
# Machines normally wait for their turn to renew, so that they do not all ask the CA at once. With less than this share
# of the certificate's lifetime left, a machine asks immediately.
URGENT_SHARE: Final = 0.45
MAX_ASKED: Final = 4  # Each attempt to renew asks at most this many issuers.
# A warning is given each time that the certificate's remaining lifetime falls to one of these values.
WARNINGS_MS: Final = (RENEW_AHEAD_MS, 7 * DAY_MS, DAY_MS, 0)
# One of these two texts ends each warning.
ADVICE_FOR_ROOT_CA: Final = "renewal has failed, as reported earlier, and is retried every hour"
ADVICE_FOR_MEMBER: Final = (
    "it is renewed automatically when this machine can reach a CA machine: start one (see 'zmesh authority list'), or "
    "run `zmesh invite` there and `zmesh-node --join STRING` here"
)


class CertificateRenewal:
    """Renews a running node's certificate in time, or warns that it will expire.

    The machine that founded the mesh renews its own certificate, and every machine renews those of names below its own
    (``desk/2``, and clients). The certificate of an enrolled machine is renewed by any node that holds the authority,
    once half of its lifetime is over. If none can be reached until it expires, the machine needs a new join string. A
    running node then finds the new certificate in its key directory.

    ``renewed`` is called on the event loop after the claim has a new certificate, or this machine's delegation from the
    certificate authority has changed. ``issuers`` returns the reachable nodes that hold the authority.
    """

    def __init__(
        self,
        keystore: Keystore,
        claim: IdentityLock,
        *,
        client: bool,
        renewed: Callable[[], None],
        incidents: IncidentLog,
        clock: Callable[[], int] = now_ms,
        issuers: Callable[[], Sequence[CertificateIssuer]] = lambda: (),
    ) -> None:
        self._issuers = issuers
        # These three fields hold what the last check has found, so that changes can be detected.
        self._authority_part = keystore.authority_part()
        self._rulings_digest = keystore.rulings().digest
        self._was_founder_up = False
        # Members spread their renewals over a period. A renewal that is due but not urgent waits until this time.
        self._postponed_until: float | None = None
        self._keystore = keystore
        self._claim = claim
        self._client = client
        self._on_renewed = renewed
        self._incidents = incidents
        self._clock = clock
        # This many thresholds of ``WARNINGS_MS`` have been reported for the present certificate.
        self._warnings_given = 0
        self._reported_failure = ""

    # -- when to check -------------------------------------------------------------------------------------------------

    async def run(
        self, interval_s: float = CHECK_INTERVAL_S, sleep: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Check the certificate every hour, and every few seconds while it is invalid. Runs until cancelled.

        An invalid certificate may become valid at any time, for example when a wrong clock is corrected. ``sleep``
        waits between two checks of a valid one.
        """
        # After this pause, the node has met the peers that can renew its certificate.
        await asyncio.sleep(min(interval_s, INVALID_INTERVAL_S))
        while True:
            await self.renew_if_due()
            check_at = earliest(time.monotonic() + interval_s, self._postponed_until)
            # Wait for the next regular check, unless there is a reason for an earlier one.
            while time.monotonic() < check_at:
                if sleep is not None and self._is_valid():
                    await sleep()
                else:
                    await asyncio.sleep(min(interval_s, INVALID_INTERVAL_S))
                if not self._is_valid() or await self._has_changes():
                    break

    def _is_valid(self) -> bool:
        begins_ms, ends_ms = self._claim.identity.period_ms
        return begins_ms - CLOCK_GRACE_MS <= self._clock() < ends_ms

    async def _has_changes(self) -> bool:
        """Whether this machine's delegation may have changed, or the root CA key has become reachable."""
        is_founder_up = any(issuer.is_founding for issuer in self._issuers())
        has_founder_appeared = is_founder_up and not self._was_founder_up
        self._was_founder_up = is_founder_up
        return has_founder_appeared or await in_thread(self._has_keystore_changed)

    def _has_keystore_changed(self) -> bool:
        was_root_key_restored = self._keystore.has_authority() and self._authority_part is not AuthorityPart.FOUNDING
        return was_root_key_restored or self._read_rulings_digest() != self._rulings_digest

    def _read_rulings_digest(self) -> int:
        try:
            return self._keystore.rulings().digest
        except KeystoreError:  # The code that uses the rulings reports this error.
            return self._rulings_digest

    # -- renewing ------------------------------------------------------------------------------------------------------

    async def renew_if_due(self) -> None:
        """Renew the certificate if that is due and possible, and warn if it expires soon."""
        now = self._clock()
        identity = self._claim.identity
        digest_before = self._rulings_digest
        self._rulings_digest = await in_thread(self._read_rulings_digest)
        begins_ms, ends_ms = identity.period_ms
        is_expiring = ends_ms - now < URGENT_SHARE * (ends_ms - begins_ms)
        await self._ask_issuers(now, is_urgent=is_expiring or self._rulings_digest != digest_before)

        # The keystore returns the same identity, unless it has found or issued a newer certificate.
        try:
            newest = await in_thread(self._keystore.renew, identity, client=self._client, now_ms=now)
        except KeystoreError as error:
            newest = identity
            self._report_failure(str(error), has_expired=now > ends_ms)
        if newest is not identity:
            self._adopt(newest, now)

        part = self._keystore.authority_part()
        if newest is not identity or part is not self._authority_part:
            self._authority_part = part
            self._on_renewed()
        # Warn by the expiry of the machine's certificate, with which those of all its nodes expire.
        self._warn(newest.vouched_until_ms - now)

    async def _ask_issuers(self, now: int, *, is_urgent: bool) -> None:
        """If a renewal is due, get a new certificate from another machine, and store it in the key directory.

        Machines that joined together are due together. So each waits for its turn, unless the renewal ``is_urgent``.
        """
        # The postponement ends here, unless it is confirmed below.
        turn_at = self._postponed_until
        self._postponed_until = None
        # The root CA is asked first.
        issuers = sorted(self._issuers(), key=lambda issuer: not issuer.is_founding)[:MAX_ASKED]
        if self._client or not issuers:
            return
        # A thread cannot be cancelled, so this event stops ``_renew_from`` if this coroutine is cancelled.
        abandoned = threading.Event()
        node_id = self._claim.identity.node_id
        try:
            machine = await in_thread(self._keystore.to_renew, node_id, now, is_founder_there=issuers[0].is_founding)
            # None means that no renewal is due.
            if machine is None:
                return

            # The first check that finds the renewal due schedules this machine's turn. Later checks keep that time.
            if turn_at is None:
                turn_at = time.monotonic() + issuers[0].wait_s
            if not is_urgent and time.monotonic() < turn_at:
                self._postponed_until = turn_at
                return

            for issuer in issuers:
                addresses = await issuer.port_forwards() if issuer.port_forwards else (issuer.address,)
                if not addresses:
                    continue
                is_renewed = await in_thread(self._renew_from, addresses, machine, now, abandoned.is_set)
                if is_renewed:
                    return
        except KeystoreError as error:
            self._report_failure(str(error), has_expired=False)
        finally:
            abandoned.set()

    def _renew_from(
        self, addresses: Sequence[str], machine: StoredNode, now: int, is_abandoned: Callable[[], bool]
    ) -> bool:
        """Ask one issuer for a new certificate, and store it. Returns whether that has succeeded. Blocks."""
        try:
            renewed = renew(self._keystore.whom_to_ask(addresses), machine, RENEW_TIMEOUT_S, is_abandoned)
        except InvitationError as error:
            logger.info("%s did not renew this machine's certificate: %s", addresses[0], error)
            return False
        self._keystore.save_renewed(machine, renewed.certificate, now)
        return True

    def _adopt(self, identity: Identity, now: int) -> None:
        """Use a renewed certificate from now on, and end the warnings about the old one."""
        previous = self._claim.identity
        self._claim.identity = identity
        self._warnings_given = 0
        self._reported_failure = ""
        self._incidents.end(IncidentKind.CERTIFICATE_EXPIRES, source=previous.node_id)
        _, ends_ms = identity.period_ms
        logger.info("renewed the certificate of %s; it is valid for %s", identity.node_id, show_span(ends_ms - now))

    # -- warnings ------------------------------------------------------------------------------------------------------

    def _report_failure(self, reason: str, *, has_expired: bool) -> None:
        # After the expiry, the final warning from ``_warn`` reports the problem instead.
        if reason != self._reported_failure and not has_expired:
            self._reported_failure = reason
            reason = f"could not renew this node's certificate: {reason}"
            own = self._claim.identity.node_id
            self._incidents.report(IncidentKind.RENEWAL_FAILED, source=own, reason=reason, always=True)

    def _warn(self, left_ms: int) -> None:
        """Warn of the expiry if ``left_ms`` has passed another threshold in ``WARNINGS_MS``."""
        warnings_due = len([stage_ms for stage_ms in WARNINGS_MS if left_ms <= stage_ms])
        if warnings_due <= self._warnings_given:
            return
        self._warnings_given = warnings_due
        what = (
            f"expires in {show_span(left_ms)}" if left_ms > 0 else "has expired, so other nodes refuse its connections"
        )
        remedy = ADVICE_FOR_ROOT_CA if self._keystore.has_authority() else ADVICE_FOR_MEMBER
        reason = f"the certificate of this machine {what}; {remedy}"
        own = self._claim.identity.node_id
        # Ending the previous incident lets each warning be reported again.
        self._incidents.end(IncidentKind.CERTIFICATE_EXPIRES, source=own)
        self._incidents.begin(IncidentKind.CERTIFICATE_EXPIRES, source=own, reason=reason)
