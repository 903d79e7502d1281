"""Gets a real node its name, keys and certificate when it starts. ``claim_identity`` does that in two steps:

1. It makes this machine a member of a mesh. A new machine either founds a mesh, or *enrols* in one: it redeems a join
   string for a certificate from the mesh's certificate authority (CA).
2. It locks a node name, so that no other process uses it. That lock is the *claim*.

*Rulings* are the CA's signed decisions, such as revocations. An *ephemeral* machine, such as a container, is
*forgotten* once it is gone: its certificate is cancelled, and it must enrol again.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from zmesh.base.config import (
    NetworkConfig,
)
from zmesh.base.model import now_ms
from zmesh.base.system import try_lock
from zmesh.errors import InvitationError, KeystoreError
from zmesh.node.control.handshake.enrolment import RevokedKeys, enrol, renew
from zmesh.registry.protocol.copies import MAX_KEYS, Home
from zmesh.security.ca.enrolment import Enrolment, Invitation, parse_join_string
from zmesh.security.crypto.certificates import Identity, Verifier, decode_chain, is_ephemeral
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.founding import create_mesh_if_needed
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import IdentityLock, StoredNode
from zmesh.security.protocol.chains import CertificateRefused, show_span

logger = logging.getLogger("zmesh.zeromq.planes")

# These are the timeouts of the two requests to a CA: for the first certificate, and for a renewal.
ENROL_TIMEOUT_S: Final = 15.0
RENEW_TIMEOUT_S: Final = 5.0
# At this interval, a node checks whether another process of its machine is still enrolling.
ENROL_POLL_S: Final = 0.02


# -- claiming a name ---------------------------------------------------------------------------------------------------


def claim_identity(
    config: NetworkConfig, is_abandoned: Callable[[], bool]
) -> tuple[Keystore, IdentityLock, tuple[str, ...]]:
    """Make this machine a member as configured: found a mesh, enrol in one, or use the existing keys.

    Returns the keystore, the lock on the node's name, and, with a join string, the addresses of the seed nodes.

    Blocks on the disk and, when it enrols, on the network; that ends early if ``is_abandoned`` becomes true. Raises
    ``InvitationError``, ``KeystoreError``, ``ConfigurationError``.
    """
    invitation = parse_join_string(config.join) if config.join is not None else None
    keystore = Keystore(config.home, config.mesh_name if invitation is None else config.mesh or invitation.mesh)
    _check_no_other_version(keystore, config)
    if invitation is not None:
        if not config.client:
            keystore.check_key()  # Check the key before the invitation is used up.
        with _enrolment_lock(config, is_abandoned):
            _Enroller(keystore, invitation, config, is_abandoned).run()
    else:
        creation_message = create_mesh_if_needed(config)
        if creation_message:
            logger.info("%s", creation_message)
    claim = _claim_name(keystore, config)
    try:
        _check_not_forgotten(keystore, claim.identity)
    except BaseException:
        claim.release()
        raise
    seed_addresses = (*invitation.addresses, *config.bootstrap) if invitation is not None else ()
    return keystore, claim, seed_addresses


def _check_no_other_version(keystore: Keystore, config: NetworkConfig) -> None:
    """Raise ``KeystoreError`` if a node of another version runs in the mesh's directory.

    The nodes of a machine take over each other's files, and must be able to talk to each other to coordinate that.
    """
    others = keystore.node_store.running_other_versions() if keystore.exists() else []
    if others:
        raise KeystoreError(others[0].describe_mismatch("this client" if config.client else "this node"))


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


# -- recognizing copies ------------------------------------------------------------------------------------------------


def identify_home(keystore: Keystore, place: bytes) -> Home:
    """Describe a home by its keys, which its copies share, and by its place, which they do not."""
    nodes = keystore.node_store
    main_name = keystore.machine_name()
    names = sorted(nodes.machine_names(), key=lambda name: (name != main_name, name))
    secrets = []
    for name in names[:MAX_KEYS]:
        # A damaged key of another name concerns only the node of that name.
        with contextlib.suppress(KeystoreError):
            node = nodes.load(name)
            if node is not None:
                secrets.append(hashlib.blake2b(node.keys.signing_seed, digest_size=32, person=b"zmesh copies").digest())
    return Home(place, tuple(names), tuple(secrets))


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
            if _is_stored_as_forgotten(self._keystore):
                self._join_again()
            else:
                self._request_certificate()
            return

        if _ephemeral_machine(self._keystore) is not None:
            # The mesh may have forgotten this machine while none of its nodes was running.
            if not self._keystore.running() and self._ask_ca_if_forgotten():
                self._join_again()
            return

        wants_new_name = self._config.node_id not in (None, *self._keystore.names())
        if wants_new_name:
            self._enrol_additional_name()
        elif self._keystore.may_enrol_again(now_ms()):
            self._renew_by_invitation()
        else:
            logger.info(
                "this machine is already a member of the mesh %r, so the join string is not needed",
                self._invitation.mesh,
            )

    def _ask_ca_if_forgotten(self) -> bool:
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
            self._request_certificate(with_new_keys=True)
        except InvitationError as error:
            raise InvitationError(
                f"the mesh has forgotten this machine, and it could not join again: {error}"
            ) from None

    def _enrol_additional_name(self) -> None:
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

    def _request_certificate(self, *, with_new_keys: bool = False) -> None:
        """Enrol with the invitation, and store the certificate."""
        name, keys = self._keystore.to_enrol(self._config.node_id)
        if with_new_keys:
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
        _warn_of_other_name(self._config, enrolled)


def _is_stored_as_forgotten(keystore: Keystore) -> bool:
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


def _warn_of_other_name(config: NetworkConfig, enrolled: Enrolment) -> None:
    """Warn if the CA has not granted the configured name. It refuses a permanent machine instead."""
    if config.node_id not in (None, enrolled.name):
        logger.warning(
            "the name %r is in use or named by the policy, so this ephemeral machine is called %r",
            config.node_id,
            enrolled.name,
        )
