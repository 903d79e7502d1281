"""``Keystore``: the directory in which a machine keeps its keys for one mesh (docs/spec/04-trust.md, section 7).

The mesh's certificate authority (CA) certifies each *machine*. The machine then certifies its additional nodes and its
clients itself (``desk/2``, ``desk/cli-5c0f11aa``), so a process can start without contacting a CA. A machine is a CA if
it has the root CA key, or a *delegation*: a certificate from that key that allows it to certify other machines.

All processes of a machine share the directory. A starting node calls ``Keystore.claim``, in which ``NodeIssuer`` picks
a free name and certifies it, and ``NodeStore`` saves the keys and takes the name's file lock. The node holds that lock
as an ``IdentityLock``. The operating system releases it after a crash, so the locks also show which nodes are running.

    HOME/MESH/mesh.msgpack     the mesh's name, the authority's public key and the gate key, as every member has them
    HOME/MESH/machine          this machine's name, which a new host name does not change
    HOME/MESH/rulings.msgpack  the CA's signed decisions: revocations, delegations and the policy
    HOME/MESH/policies/        the policies that were in force here
    HOME/MESH/members.msgpack  certificates of the known machines
    HOME/MESH/inventory.msgpack  all machines that were admitted, their last contacts, and the invitations
    HOME/MESH/authority/       only on machines that hold the authority
        key.msgpack            the root CA key: only where the mesh was founded, or the key was restored
        ledger.msgpack         certificates and invitations that this machine has issued
    HOME/MESH/tokens.msgpack   hashes of the tokens for this machine's gateways (tokens.py)
    HOME/MESH/reserve          space for starting on a full disk (base/sqlite/reserve.py)
    HOME/MESH/audit/           the audit log of this machine and its nodes (auditing/log.py)
    HOME/MESH/nodes/NAME/
        identity.msgpack       the node's keys and certificate
        lock                   locked while the node runs
        running.json           the addresses of the running node
        incarnation            the number of its last start
        gateway.json           the URL of its gateway
        https.pem              the certificate of its gateway, with the key
        addresses              the last known addresses of members
        messages.sqlite        durable messages
        state.sqlite strong.sqlite   shared state
        strong.lock            locked by the process that runs this replica, which may be another node
        strong.histories       what the Raft store's members have said of their disks
        *.sqlite-reserve       space for deleting on a full disk

A new mesh directory is filled under another name and then renamed. So two processes that start at the same time cannot
found two meshes in it.
"""

from __future__ import annotations

import json
import logging
import os
import re
import socket
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from zmesh.base.config import ASIDE, JOINED_LAST, parse_peer_address
from zmesh.base.public import exported_from
from zmesh.base.records import AuthorityPart
from zmesh.base.sqlite.reserve import HEADROOM_BYTES, keep_shared_reserve, spare_bytes
from zmesh.errors import ConfigurationError, KeystoreError, UsageError
from zmesh.security.auditing.log import AuditFiles
from zmesh.security.auditing.reset import check_reason, logs_so_far, sign_log_reset
from zmesh.security.auditing.verify import AuditVerdict, Checkpoint, check_log, end_log
from zmesh.security.ca.administration import Administration
from zmesh.security.ca.authority import (
    DAY_MS,
    MAX_NAME_LENGTH,
    MAX_NAMES_TRIED,
    NODE_LIFE_MS,
    Authority,
    AuthorityStore,
    Delegation,
    Enrolment,
    Invitation,
    IssuedCertificate,
    NameTaken,
    numbered,
)
from zmesh.security.ca.inventory import Inventory, Machine
from zmesh.security.crypto.certificates import Identity, Verifier, decode_chain, encode_chain, prove, sign
from zmesh.security.crypto.keys import (
    AuthorityFile,
    FileLock,
    HoldsSecrets,
    IdentityFile,
    MeshFile,
    NodeKeys,
    check_directory,
    curve_public_of,
    explained,
    is_there,
    key_names,
    load,
    make_directory,
    mesh_id_of,
    new_curve_secret,
    new_signing_seed,
    parse_recovery_code,
    read_private,
    recovery_code_of,
    remove,
    rename_unless_exists,
    save,
    signing_public_of,
    write_private,
    z85_decode,
)
from zmesh.security.crypto.tls_certificates import is_local
from zmesh.security.encryption_at_rest import EncryptedFiles, check_key, encrypt_mesh
from zmesh.security.policy.dry_run import split_text
from zmesh.security.protocol.chains import (
    MAX_DELEGATED_LIFE_MS,
    NAME_PATTERN,
    Certificate,
    CertificateRefused,
    RefusalReason,
)
from zmesh.security.protocol.rulings import Standing
from zmesh.security.rulings_file import Rulings

logger = logging.getLogger("zmesh")

RENEW_AHEAD_MS = 30 * DAY_MS
"""When a machine's certificate expires within this time, the machine is warned, and may enrol again."""
# A client's certificate is valid for this long. Most commands need only seconds, but a long lifetime tolerates clock
# skew between machines.
CLIENT_LIFE_MS = 2 * DAY_MS
# A machine gives its certificates random serial numbers, which are long enough to be unique.
SERIAL_BYTES = 7
GUARD = ".lock"
# The ``GUARD`` lock is normally held for milliseconds, so this timeout means that its holder is suspended.
GUARD_TIMEOUT_S = 10.0
# A node's incarnation is normally its start time in ms. If the clock was set back, it is the previous incarnation plus
# this step. Each run numbers its sessions upwards from its incarnation, so a small step could reuse session numbers.
CLOCK_SET_BACK_MS = 1_000_000
MAX_INCARNATION_DIGITS = 19

MACHINE = "machine"
# This file names the machine on which the root CA key was restored.
RESTORED_ON = "restored"
# This placeholder is stored if the name of the machine that created the Raft store is unknown.
FIRST_MACHINE = "the machine that founded the mesh"
ANNOUNCEMENT = "running.json"
ADDRESSES = "addresses"
VOTERS = "voters"
GATEWAY = "gateway.json"
JOURNAL = "messages.sqlite"


@exported_from("zmesh.security")
class Keystore:
    """The keys of one mesh in one home directory. Its methods block on the disk.

    A keystore makes a machine a member. ``found`` creates a new mesh, and ``save_enrolled`` stores the admission to an
    existing one. A starting node then calls ``claim``, which gives it a name, keys and a certificate that no other
    process uses. Several processes may use the same directory at once.

    ``mesh`` is the name of the directory, which may differ from that of the mesh. Every method raises ``KeystoreError``
    if files are missing or damaged, belong to another user, or are open to other users.
    """

    def __init__(self, home: Path, mesh: str) -> None:
        self._home = home
        self._name = mesh
        self._directory = home / mesh
        self._nodes = NodeStore(self._directory / "nodes")
        self._rulings: Rulings | None = None
        # This is the root CA public key with which ``_rulings`` was opened.
        self._rulings_key = b""

    def exists(self) -> bool:
        """Whether this machine is a member of the mesh: it has created it, or was enrolled in it."""
        return is_there(self._directory / "mesh.msgpack")

    def has_authority(self) -> bool:
        """Whether this machine has the root CA key, and so can invite others."""
        return is_there(self._directory / "authority" / "key.msgpack")

    def rulings(self) -> Rulings:
        """The CA's signed decisions that this machine knows of, such as revocations and delegations."""
        mesh = self._mesh()
        if self._rulings is None or self._rulings_key != mesh.authority_public:
            self._rulings = self.open_rulings()
            self._rulings_key = mesh.authority_public
        else:
            self._rulings.refresh()
        return self._rulings

    def policy(self) -> bytes:
        """The text of the policy in force, as far as this machine knows; empty if everything is allowed."""
        policy = self.rulings().policy
        return split_text(policy.order.text)[0] if policy is not None else b""

    def open_rulings(self) -> Rulings:
        """Load the CA's signed decisions into a new object, instead of returning the one that ``rulings()`` caches.

        A running node needs an object of its own to notice when others change the file.
        """
        authority_public = self._mesh().authority_public
        return Rulings(mesh_id_of(authority_public), authority_public, self._directory / "rulings.msgpack")

    def found(self, now_ms: int) -> None:
        """Create the mesh and its authority. Raises ``ConfigurationError`` if the mesh exists."""
        if not self.ensure(now_ms):
            origin = "created on this machine" if self.has_authority() else "created on another machine"
            raise ConfigurationError(
                f"the mesh {self._name!r} already exists in {self._directory} (id {self.mesh_id()}, {origin}): run "
                "`zmesh-node` to use it, pass --mesh NAME to create another, or move the directory away to start over"
            )

    def mesh_id(self) -> str:
        """The mesh's identifier, which differs from those of other meshes with the same name."""
        return mesh_id_of(self._mesh().authority_public)

    def ensure(self, now_ms: int) -> bool:
        """Create the mesh if it is missing, and return whether this call did. Concurrent calls are safe."""
        if self.exists():
            return False
        seed = new_signing_seed()
        mesh = MeshFile(self._name, signing_public_of(seed), new_curve_secret())
        with self._new_mesh(mesh) as directory:
            make_directory(directory / "authority")
            save(directory / "authority" / "key.msgpack", AuthorityFile(seed))
        return self._mesh().authority_public == mesh.authority_public

    def authority(self) -> Authority:
        """The mesh authority. Raises ``KeystoreError`` if this machine has no root CA key or delegation."""
        mesh = self._mesh()
        directory = self._directory / "authority"
        key = load(directory / "key.msgpack", AuthorityFile)
        if key is None:
            delegation = self._issuer(mesh).delegation()
            if delegation is None:
                raise KeystoreError(
                    f"this machine is not a CA of the mesh {self._name!r}: run this on the machine that created the "
                    "mesh, or on another one listed by `zmesh authority list`"
                )
            make_directory(directory)
            return Authority(directory, mesh, delegation)
        check_directory(directory, private=True)
        if signing_public_of(key.signing_seed) != mesh.authority_public:
            raise KeystoreError(f"the CA key in {directory} belongs to another mesh: restore it from a backup")
        return Authority(directory, mesh, key)

    def recovery_code(self) -> str:
        """The root CA key as text, to be written down and kept offline. Raises ``KeystoreError`` if it is not here."""
        key = load(self._directory / "authority" / "key.msgpack", AuthorityFile)
        if key is None:
            raise KeystoreError(
                f"this machine does not have the root CA key of the mesh {self._name!r}: run this on the machine that "
                "created the mesh"
            )
        return recovery_code_of(key.signing_seed)

    def restore_authority(self, code: str, now_ms: int, *, new_strong_store: bool) -> None:
        """Restore the root CA key on this machine, a member of the mesh. Raises ``KeystoreError``, ``UsageError``.

        The machine that had the key before may also have created the mesh's Raft store. With ``new_strong_store``, this
        machine creates a new Raft store. Use that option only if no node still has the old store. You can also restore
        the key first, and call this method again later with the option.
        """
        mesh = self._mesh()
        directory = self._directory / "authority"
        has_left_store = self.has_authority() and AuthorityStore(directory).read().strong_founder == FIRST_MACHINE
        if self.has_authority() and not (has_left_store and new_strong_store):
            raise UsageError("this machine already has the root CA key")
        try:
            seed = parse_recovery_code(code)
        except ValueError:
            raise UsageError("the recovery code has a typo: check each group of characters") from None
        if signing_public_of(seed) != mesh.authority_public:
            raise UsageError(f"the recovery code is not for the mesh {self._name!r}: choose the right mesh with --mesh")
        make_directory(directory)
        with AuthorityStore(directory).transaction(now_ms) as records:
            # The last serial number that the previous CA issued is unknown. Continue from the time in ms, which is
            # larger, so that no serial number is reused.
            records.next_serial = max(records.next_serial, now_ms)
            records.certificates = self._known_certificates() | records.certificates
            if new_strong_store and records.strong_founder == FIRST_MACHINE:
                records.strong_founder = ""
            elif not new_strong_store:
                records.strong_founder = records.strong_founder or FIRST_MACHINE
        if new_strong_store:
            remove(self._directory / VOTERS)
        names = self._issuer(mesh).own_names()
        write_private(directory / RESTORED_ON, names[0].encode() if names else b"")
        save(directory / "key.msgpack", AuthorityFile(seed))

    def _known_certificates(self) -> dict[str, IssuedCertificate]:
        """The certificates of all known machines, by name. A restored CA must treat these names as taken."""
        mesh = self._mesh()
        found = {}
        for name, certificate in self.rulings().members().items():
            with suppress(CertificateRefused):
                leaf, _, keys = prove(certificate, mesh_id_of(mesh.authority_public), mesh.authority_public)
                found[name] = IssuedCertificate(leaf.serial, keys.public_keys[0].holder, leaf.not_after_ms)
        return found

    def administration(self) -> Administration:
        """Return the API for CA decisions, such as revocations. Raises ``KeystoreError`` if this machine is no CA."""
        authority = self.authority()
        # Use the inventory's fresh copy of the rulings, not the object that ``self.rulings()`` caches. Otherwise, if
        # saving a new ruling failed, this keystore would still report that ruling as being in force.
        inventory = self.inventory()
        return Administration(authority, inventory.rulings, list(inventory.own), inventory, self.remembered_voters)

    def inventory(self) -> Inventory:
        """Return this machine's records of the mesh's machines and invitations."""

        def own() -> dict[str, bytes]:
            nodes = filter(None, map(self._nodes.load, self._issuer(self._mesh()).own_names()))
            return {node.name: node.certificate for node in nodes}

        return Inventory(self._directory, self.open_rulings(), own, is_founding=self.has_authority())

    def machines(self, now_ms: int) -> list[Machine]:
        """List the admitted machines that this machine knows of. Their roles are not checked for warnings."""
        return list(self.inventory().listing(now_ms, warns=False).machines)

    def remembered(self) -> tuple[str, ...]:
        """The member addresses that a node of this machine stored most recently. Raises ``KeystoreError``.

        Clients, and nodes that start for the first time, use these because they have no stored addresses of their own.
        """
        files = [self._nodes.path(name) / ADDRESSES for name in self._nodes.names()]
        with explained("read", self._nodes.path("")):
            newest = max((path for path in files if path.exists()), key=lambda path: path.stat().st_mtime, default=None)
        return read_addresses(newest) if newest is not None else ()

    def remembered_voters(self) -> tuple[str, ...]:
        """The voters of the Raft store, as a node of this machine has last known them. Raises ``KeystoreError``."""
        names = (read_private(self._directory / VOTERS) or b"").decode(errors="replace").split()
        return tuple(names) if all(map(NAME_PATTERN.fullmatch, names)) else ()

    def remember_voters(self, voters: Sequence[str]) -> None:
        """Store the Raft voters' names, so that errors can list them while all are down. Raises ``KeystoreError``."""
        write_private(self._directory / VOTERS, "".join(f"{name}\n" for name in voters).encode())

    def claim(self, node_id: str | None, *, client: bool, now_ms: int) -> IdentityLock:
        """Reserve a node identity for this process, with a certificate that is valid at ``now_ms`` (Unix time).

        With ``node_id`` None, the node gets this machine's name, or that name with a number if other processes use it.
        A client gets a temporary name such as ``desk/cli-5c0f11aa``, certified by the local node ``node_id``, and
        stores no keys. Raises ``KeystoreError``, for example if the name is taken, or the machine's certificate has
        expired.
        """
        mesh = self._mesh()
        if not client:
            self.check_key()
        issuer = self._issuer(mesh)
        with self._nodes.guard():
            if client:
                identity = issuer.new_client(node_id, now_ms).identity(mesh)
                self._store_machine_name(issuer)
                return IdentityLock(identity, now_ms)
            node, lock = issuer.lock_node(node_id, now_ms)
            try:
                claimed = IdentityLock(node.identity(mesh), directory=self._nodes.path(node.name), lock=lock)
                claimed.renumber(now_ms, above=0)
            except BaseException:
                lock.release()
                raise
            self._store_machine_name(issuer)
            keep_shared_reserve(self._directory)
            return claimed

    def _store_machine_name(self, issuer: NodeIssuer) -> None:
        """Store the machine's name once it is certified, so that a new host name does not change it."""
        # If this fails, for example on a full disk, the next start tries again.
        with suppress(KeystoreError):
            if not is_there(self._directory / MACHINE) and issuer.has_machine_name():
                write_private(self._directory / MACHINE, f"{issuer.machine}\n".encode())

    def _stored_machine_name(self) -> str:
        path = self._directory / MACHINE
        name = (read_private(path) or b"").decode(errors="replace").strip()
        if name and ("/" in name or not NAME_PATTERN.fullmatch(name)):
            raise KeystoreError(f"the file {path} is corrupt: write this machine's name into it, or remove it")
        return name

    def is_disk_full(self) -> bool:
        """Return whether the disk is full. If it is not, reserve space so that nodes can start on a full disk later."""
        # Ignore a missing directory, which the code that writes to it will report.
        with suppress(OSError):
            if spare_bytes(self._directory) < HEADROOM_BYTES:
                return True
            keep_shared_reserve(self._directory)
        return False

    def renew(self, identity: Identity, *, client: bool, now_ms: int) -> Identity:
        """Return a running node's identity with a renewed certificate, or unchanged if none is due or available.

        Renewal is due after half of the certificate's lifetime, or when the machine's own certificate has changed. A
        machine without the root CA key cannot extend its own certificate: see ``save_enrolled`` and ``save_renewed``.
        """
        not_before_ms, not_after_ms = identity.period_ms
        is_half_spent = not_after_ms - now_ms <= (not_after_ms - not_before_ms) // 2
        is_outdated = self._is_outdated(identity)
        if not is_half_spent and not is_outdated:
            return identity
        keys = NodeKeys(curve_secret=identity.curve_secret, signing_seed=identity.signing_seed)
        mesh = self._mesh()
        stored = StoredNode(identity.node_id, keys, identity.certificate)
        with self._nodes.guard():
            node = self._issuer(mesh).renew(stored, client=client, now_ms=now_ms)
        renewed = node.identity(mesh)
        is_better = is_half_spent and renewed.period_ms[1] > not_after_ms
        return renewed if is_better or is_outdated else identity

    def _is_outdated(self, identity: Identity) -> bool:
        """Whether the identity's chain lacks the newest certificate that the CA has issued for this machine."""
        machine = self._nodes.load(identity.node_id.partition("/")[0])
        if machine is None:
            return False
        newest = decode_chain(self._issuer(self._mesh()).delegation_certificate(machine) or machine.certificate)
        return decode_chain(identity.certificate)[-len(newest) :] != newest

    def whom_to_ask(self, addresses: Sequence[str]) -> Invitation:
        """Return the connection details for sending requests to the CAs at these addresses.

        They have the form of an ``Invitation``. Its secret is empty, because this machine is already a member.
        """
        mesh = self._mesh()
        return Invitation(
            addresses=tuple(addresses),
            gate_public=curve_public_of(mesh.gate_secret),
            authority_public=mesh.authority_public,
            mesh=mesh.name,
            mesh_id=mesh_id_of(mesh.authority_public),
            invitation_id=b"",
            secret=b"",
            expires_ms=0,
        )

    def authority_part(self) -> AuthorityPart:
        """Whether this machine has the root CA key, a delegation, or neither."""
        if self.has_authority():
            return AuthorityPart.FOUNDING
        return AuthorityPart.SHARE if self._issuer(self._mesh()).delegation() is not None else AuthorityPart.NONE

    def to_renew(self, node_id: str, now_ms: int, *, is_founder_there: bool) -> StoredNode | None:
        """This machine's keys and certificate if a CA should renew the certificate now, otherwise None.

        Renewal is due after half of the lifetime. It is also due when the machine's roles change, because older zmesh
        versions read the roles from the certificate. A certificate from a delegated CA is also replaced as soon as the
        root CA is reachable (``is_founder_there``): the new certificate outlasts the delegation, and earlier versions
        accept it.
        """
        machine = self._nodes.load(node_id.partition("/")[0])
        if machine is None or self.has_authority():
            return None
        delegation = self._issuer(self._mesh()).delegation_certificate(machine)
        links = decode_chain(delegation or machine.certificate)
        leaf = links[0].certificate
        holder = key_names(machine.keys.curve_public, machine.keys.signing_public).holder
        if not delegation and self.rulings().role_changes().given.get(holder, leaf.roles) != leaf.roles:
            return machine
        is_half_spent = leaf.not_after_ms - now_ms <= (leaf.not_after_ms - leaf.not_before_ms) // 2
        return machine if is_half_spent or (len(links) > 1 and is_founder_there) else None

    def save_renewed(self, machine: StoredNode, certificate: bytes, now_ms: int) -> None:
        """Store a certificate that a CA has renewed. Raises ``KeystoreError`` if the certificate is invalid."""
        renewed = StoredNode(machine.name, machine.keys, certificate)
        self._issuer(self._mesh()).check_valid(renewed, now_ms)
        with self._nodes.guard():
            self._nodes.save(renewed)

    def running(self) -> list[RunningNode]:
        """The running nodes of this home directory, sorted by name."""
        self._mesh()
        return self._nodes.running()

    def _running_at_once(self) -> list[RunningNode]:
        """List the running nodes without waiting for a lock, for use on an event loop. May include crashed nodes."""
        self._mesh()
        return self._nodes.running_at_once()

    def names(self) -> list[str]:
        """All nodes of this home directory, running or not, sorted by name."""
        self._mesh()
        return self._nodes.names()

    def announce_gateway(self, node_id: str, url: str) -> None:
        """Store the URL of a node's gateway for commands on this machine. It is valid while this process runs."""
        write_private(self._nodes.path(node_id) / GATEWAY, json.dumps({"pid": os.getpid(), "url": url}).encode())

    def gateways(self) -> list[str]:
        """The URLs of the gateways of all running nodes."""
        found = []
        for node in self.running():
            data = read_private(self._nodes.path(node.node_id) / GATEWAY)
            if data is None:
                continue
            # Ignore a damaged file.
            with suppress(ValueError, KeyError, TypeError):
                content = json.loads(data)
                if content["pid"] == node.pid:
                    found.append(str(content["url"]))
        return found

    def issue_web_certificate(self, node_id: str, hosts: Sequence[str]) -> Path:
        """Write a new certificate and its key for the gateway of a node. Returns the file. See ``WebAuthority``."""
        path = self._nodes.path(node_id) / "https.pem"
        write_private(path, self.authority().web_authority().issue(filter(is_local, hosts)))
        return path

    def journals(self) -> dict[str, Path]:
        """The existing files of durable messages, by node name."""
        paths = {name: self._nodes.path(name) / JOURNAL for name in self.names()}
        return {name: path for name, path in paths.items() if is_there(path)}

    def audit(self) -> AuditFiles:
        """The audit log of this machine. The files may not exist yet."""
        return AuditFiles(self._directory)

    def check_audit(self, remembered: Iterable[Checkpoint] = ()) -> AuditVerdict:
        """Verify the whole audit log, and compare it with the ``remembered`` checkpoints that other nodes signed."""
        authority_public = self._mesh().authority_public
        return check_log(self.audit(), mesh_id_of(authority_public), authority_public, remembered)

    def accept_audit(self, reason: str, now_ms: int) -> None:
        """Replace this machine's damaged audit log by a new one. Raises ``UsageError`` if the log is intact."""
        identity = self.claim(None, client=True, now_ms=now_ms).identity
        files = self.audit()
        machine = identity.node_id.partition("/")[0]
        ended = logs_so_far(files, identity.mesh_id, identity.authority_public)
        signed = sign_log_reset(identity, machine, ended, check_reason(reason), now_ms)
        end_log(files, signed, self.check_audit().problem, now_ms)

    def encrypt(self) -> EncryptedFiles:
        """Encrypt the files of this machine's nodes. Raises ``KeystoreError``, ``JournalError``, ``UsageError``."""
        running = ", ".join(node.node_id for node in self.running())
        if running:
            raise UsageError(
                f"cannot encrypt this machine's data while a running node is using its files: stop {running} first"
            )
        return encrypt_mesh(self._directory)

    def check_key(self) -> None:
        """Raise ``KeystoreError`` if this machine's files are encrypted, and their key is missing or wrong."""
        check_key(self._directory)

    def state_files(self) -> dict[str, StateFiles]:
        """The files of shared state, by node. They may not exist."""
        return {name: StateFiles.of(self._nodes.path(name)) for name in self.names()}

    def is_alone(self) -> bool:
        """Whether the mesh was created on this machine, and no other machine has ever joined it."""
        return self.has_authority() and self.authority().names() <= set(self._nodes.names())

    def is_member_by(self, invitation: Invitation, now_ms: int) -> bool:
        """Whether this machine is a member of the invitation's mesh already, with a certificate that has not expired.

        Call this before you redeem the invitation. It raises ``KeystoreError`` if the directory holds a different mesh
        that cannot be replaced, because that mesh has other machines or running nodes.
        """
        if not self.exists():
            return False
        mesh = self._mesh()
        if mesh.authority_public != invitation.authority_public:
            self._check_replaceable(mesh, invitation.authority_public)
            return False
        return self.has_authority() or self._issuer(mesh).is_enrolled(now_ms)

    def may_enrol_again(self, now_ms: int) -> bool:
        """Whether this machine's certificate expires so soon that it should redeem a new invitation."""
        return not self.has_authority() and not self._issuer(self._mesh()).is_enrolled(now_ms + RENEW_AHEAD_MS)

    def to_enrol(self, node_id: str | None) -> tuple[str, NodeKeys]:
        """Return the name and keys to enrol with. The name defaults to the machine's earlier name, or its host name.

        A node that was enrolled before keeps its keys, and with them its name, unless they were revoked.
        """
        if not self.exists():
            return node_id or default_node_name(), NodeKeys.generate()
        issuer = self._issuer(self._mesh())
        name = node_id or next(iter(issuer.own_names()), default_node_name())
        node = self._nodes.load(name)
        return name, node.keys if node is not None and not issuer.is_revoked(node) else NodeKeys.generate()

    def save_enrolled(self, enrolled: Enrolment) -> None:
        """Store the result of an enrolment. From now on, nodes without a configured ``mesh`` start in this mesh.

        If the directory already holds a different mesh, the old mesh is renamed, and can still be opened under its new
        name. Raises ``KeystoreError`` instead if the old mesh has other machines or running nodes.
        """
        mesh = MeshFile(self._name, enrolled.authority_public, enrolled.gate_secret)
        node = StoredNode(enrolled.name, enrolled.keys, enrolled.certificate)
        mine = self._mesh() if self.exists() else None
        if mine is not None and mine.authority_public != enrolled.authority_public:
            self._check_replaceable(mine, enrolled.authority_public)
            aside = f"{self._name}{ASIDE}{mesh_id_of(mine.authority_public)[:8]}"
            with explained("rename", self._directory):
                # The rename deserves a warning only if the old mesh has stored data that the user may miss.
                has_data = any(self._directory.glob("nodes/*/*.sqlite"))
                self._directory.rename(self._home / aside)
            logger.log(
                logging.WARNING if has_data else logging.INFO,
                "this machine's single-machine mesh %r was renamed to %r, to free its name for the mesh that is being "
                "joined",
                self._name,
                aside,
            )
        if not self.exists():
            with self._new_mesh(mesh) as directory:
                make_directory(directory / "nodes")
                NodeStore(directory / "nodes").save(node)
        with self._nodes.guard():
            self._nodes.save(node)
            write_private(self._directory / MACHINE, f"{enrolled.name}\n".encode())
        rulings = self.rulings()
        if rulings.merge(
            enrolled.rulings,
            lambda violation: logger.warning(
                "ignored an invalid record (a revocation, delegation or role change) from the CA: %s", violation
            ),
        ):
            rulings.store()
        self._retire_forgotten_names(rulings)
        rulings.note_members({enrolled.name: enrolled.certificate})
        write_private(self._home / JOINED_LAST, self._name.encode())

    def _retire_forgotten_names(self, rulings: Rulings) -> None:
        """Delete the keys of local nodes whose machine name the mesh has forgotten. Their data files are kept.

        Another machine may have such a name now, and a Raft replica of that name must not run on both.
        """
        with self._nodes.guard():
            names = self._nodes.names()
            machines = filter(None, (self._nodes.load(name) for name in names if "/" not in name))
            for lost in [each.name for each in machines if rulings.is_forgotten(each.certificate)]:
                # Retire ``desk/2`` before ``desk``. The search above finds only ``desk``, so after a crash in between,
                # the opposite order would leave ``desk/2`` behind forever.
                for name in reversed(names):
                    if name.partition("/")[0] == lost:
                        self._nodes.retire(name)
                logger.warning(
                    "this machine is no longer called %r: the files in %s are not used any more, including any durable "
                    "messages that were not delivered",
                    lost,
                    self._nodes.path(lost),
                )

    def _mesh(self) -> MeshFile:
        if not self.exists():
            raise KeystoreError(
                f"there is no mesh {self._name!r} in {self._home}: run `zmesh-node` once to create or join one. In a "
                "script, use `zmesh init` or `zmesh-node --join STRING`"
            )
        check_directory(self._home, private=False)
        check_directory(self._directory, private=True)
        mesh = load(self._directory / "mesh.msgpack", MeshFile)
        if mesh is None:
            raise KeystoreError(f"{self._directory / 'mesh.msgpack'} has just been removed: restore it from a backup")
        return mesh

    def _issuer(self, mesh: MeshFile) -> NodeIssuer:
        authority = self.authority() if self.has_authority() else None
        restored_on = (read_private(self._directory / "authority" / RESTORED_ON) or b"").decode()
        return NodeIssuer(mesh, self._nodes, authority, self.rulings(), self._stored_machine_name() or restored_on)

    def _check_replaceable(self, mine: MeshFile, other: bytes) -> None:
        """Raise ``KeystoreError`` if the present mesh has other members, or running nodes."""
        if not self.is_alone():
            raise KeystoreError(
                f"{self._directory} contains a different mesh ({mesh_id_of(mine.authority_public)[:8]}...) than the "
                f"invitation is for ({mesh_id_of(other)[:8]}...): choose another name for the new mesh with --mesh, "
                "or move the directory away"
            )
        running = [node.node_id for node in self._nodes.running()]
        if running:
            raise KeystoreError(
                f"{', '.join(running)} is still running in the mesh that this machine created for itself: stop it, "
                "and join again"
            )

    @contextmanager
    def _new_mesh(self, mesh: MeshFile) -> Iterator[Path]:
        """Yield a temporary directory, then rename it to the mesh directory unless another process was first."""
        # ``shutil`` is imported here because it is slow to import, and only needed to create a mesh directory.
        import shutil

        make_directory(self._home)
        check_directory(self._home, private=False)
        directory = self._home / f".{self._name}.{os.urandom(6).hex()}"
        make_directory(directory)
        try:
            save(directory / "mesh.msgpack", mesh)
            yield directory
            is_ours = rename_unless_exists(directory, self._directory)
        finally:
            # After a successful rename, the temporary directory no longer exists, and this does nothing.
            shutil.rmtree(directory, ignore_errors=True)
        if not is_ours and not self.exists():
            raise KeystoreError(f"{self._directory} is not empty, but contains no mesh: move it away, and try again")


@exported_from("zmesh.security")
class RunningNode(Struct, frozen=True):
    """A node of this home directory that is running now."""

    node_id: str
    """The node's name."""
    pid: int
    """The id of the node's process."""
    addresses: tuple[str, ...]
    """The addresses at which the node accepts new peers, as "tcp://HOST:PORT", best first."""
    relays: tuple[str, ...] = ()
    """The relays that forward traffic to the node, for peers that cannot connect directly."""
    no_way: str = ""
    """The cause and the remedy if the node can reach a peer in only one direction, or else an empty string."""


@exported_from("zmesh.security")
class StateFiles(NamedTuple):
    """The files with a node's shared state. They may not exist."""

    weak: Path
    """The weak store's file, ``state.sqlite``."""
    strong: Path
    """The Raft store's file, ``strong.sqlite``."""

    @classmethod
    def of(cls, directory: Path) -> StateFiles:
        """The files in a node's directory."""
        return cls(directory / "state.sqlite", directory / "strong.sqlite")


@exported_from("zmesh.security")
class IdentityLock:
    """Reserves an identity for this process, until it is released or the process ends.

    A client's identity is not used again, so a client has no directory and leaves nothing on the disk.
    """

    def __init__(
        self, identity: Identity, incarnation: int = 0, directory: Path | None = None, lock: FileLock | None = None
    ) -> None:
        """Internal. Only zmesh creates these objects."""
        self.identity = identity
        """The node's name, keys and certificate. The running node replaces this when it renews its certificate."""
        self.incarnation = incarnation
        """A number that identifies this run of the node, and is greater than that of every earlier run."""
        self._directory = directory
        self._lock = lock

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.identity!r})"

    @property
    def journal(self) -> Path | None:
        """The file of the node's durable messages; None for a client, which has none."""
        return self._directory / JOURNAL if self._directory is not None else None

    @property
    def state(self) -> StateFiles | None:
        """The files with the node's shared state; None for a client."""
        return StateFiles.of(self._directory) if self._directory is not None else None

    def remembered(self) -> tuple[str, ...]:
        """The stored addresses of members, as "tcp://HOST:PORT". A client has none.

        Raises ``KeystoreError``.
        """
        return read_addresses(self._directory / ADDRESSES) if self._directory is not None else ()

    def remember(self, addresses: Sequence[str]) -> None:
        """Store the addresses of members. Does nothing for a client. Raises ``KeystoreError``."""
        if self._directory is not None:
            write_private(self._directory / ADDRESSES, "".join(f"{address}\n" for address in addresses).encode())

    def announce(self, addresses: Sequence[str], relays: Sequence[str] = (), no_way: str = "") -> None:
        """Announce the node to other programs of this home directory. ``addresses`` are "tcp://HOST:PORT", best first.

        Does nothing for a client. Raises ``KeystoreError``.
        """
        if self._directory is not None:
            content = {"node_id": self.identity.node_id, "pid": os.getpid(), "addresses": list(addresses)}
            content |= {"relays": list(relays), "no_way": no_way}
            write_private(self._directory / ANNOUNCEMENT, json.dumps(content).encode())

    def renumber(self, now_ms: int, above: int) -> int:
        """Choose, store and return a new incarnation, which identifies this run of the node.

        The incarnation is normally ``now_ms``, but always exceeds the earlier ones and ``above``. Pass as ``above`` an
        incarnation that other nodes remember, in case this directory has lost it. Raises ``KeystoreError``.
        """
        above = max(above, self.incarnation)
        if self._directory is None:
            self.incarnation = next_incarnation(now_ms, above)
            return self.incarnation
        path = self._directory / "incarnation"
        data = read_private(path) or b"0"
        if not (data.isdigit() and len(data) < MAX_INCARNATION_DIGITS):
            raise KeystoreError(f"the file {path} is corrupt: remove it")
        incarnation = next_incarnation(now_ms, max(above, int(data)))
        write_private(path, str(incarnation).encode())
        self.incarnation = incarnation
        return incarnation

    def release(self) -> None:
        """Release the identity, so that another process can use it. A second call does nothing.

        Raises ``KeystoreError`` if the disk fails; the identity is released even then.
        """
        directory = self._directory
        self._directory = None
        lock = self._lock
        self._lock = None
        if directory is not None and lock is not None:
            try:
                remove(directory / ANNOUNCEMENT)
            finally:
                lock.release()


# This alias keeps the programs and pickles of the first release working.
Claim = IdentityLock


def read_addresses(path: Path) -> tuple[str, ...]:
    """Read the addresses that ``IdentityLock.remember`` has stored, if any. Raises ``KeystoreError``."""
    data = read_private(path)
    if data is None:
        return ()
    try:
        addresses = tuple(data.decode().splitlines())
        for address in addresses:
            parse_peer_address(address)
    except (UnicodeDecodeError, ConfigurationError):
        raise KeystoreError(f"the file {path} is corrupt: it must have one address per line") from None
    return addresses


def next_incarnation(now_ms: int, last: int) -> int:
    """The incarnation after ``last``: the current time, unless the clock was set back."""
    return now_ms if now_ms > last else last + CLOCK_SET_BACK_MS


# -- the nodes of one mesh directory -----------------------------------------------------------------------------------


@exported_from("zmesh.security")
class StoredNode(HoldsSecrets, Struct, frozen=True):
    """A node's keys and certificate chain, as they are stored."""

    name: str
    """The node's name."""
    keys: NodeKeys
    """The node's secret keys."""
    certificate: bytes
    """The node's encoded certificate chain."""

    def identity(self, mesh: MeshFile) -> Identity:
        """Internal. The node's identity in this mesh."""
        return Identity(
            node_id=self.name,
            mesh=mesh.name,
            mesh_id=mesh_id_of(mesh.authority_public),
            curve_public=self.keys.curve_public,
            curve_secret=self.keys.curve_secret,
            signing_seed=self.keys.signing_seed,
            certificate=self.certificate,
            authority_public=mesh.authority_public,
            gate_public=curve_public_of(mesh.gate_secret),
            gate_secret=mesh.gate_secret,
        )


# The list of running nodes is cached if it is longer than this, for a time proportional to its length.
CACHE_ABOVE_NODES = 8
CACHE_PER_NODE_S = 0.1


class NodeStore:
    """The directory ``HOME/MESH/nodes``. Its methods block on the disk and raise ``KeystoreError``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cached_running: list[RunningNode] = []
        self._cache_expires_at = 0.0

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Hold the directory-wide lock, called the *guard*.

        Listing the running nodes briefly takes each free node lock. Without the guard, a starting node could mistake
        that for a running process.
        """
        make_directory(self._directory)
        lock = FileLock(self._directory / GUARD)
        lock.acquire(GUARD_TIMEOUT_S)
        try:
            yield
        finally:
            lock.release()

    def path(self, name: str) -> Path:
        """A node's directory."""
        # ``desk/2`` is stored as ``desk+2``, to keep it out of the directory of ``desk``. No name contains a plus.
        return self._directory / name.replace("/", "+")

    def names(self) -> list[str]:
        """The names of the stored nodes, sorted."""
        make_directory(self._directory)
        with explained("read", self._directory):
            names = [entry.name.replace("+", "/") for entry in self._directory.iterdir()]
        return sorted(
            name for name in names if NAME_PATTERN.fullmatch(name) and is_there(self.path(name) / "identity.msgpack")
        )

    def load(self, name: str) -> StoredNode | None:
        """The stored node, or None if there is none with this name."""
        path = self.path(name) / "identity.msgpack"
        stored = load(path, IdentityFile)
        if stored is None:
            return None
        if stored.name != name:
            raise KeystoreError(
                f"the file {path} belongs to the node {stored.name!r}: move it back to that node's directory"
            )
        try:
            keys = NodeKeys(curve_secret=stored.curve_secret, signing_seed=stored.signing_seed)
        except ValueError:
            raise KeystoreError(f"the file {path} contains no valid keys: restore it from a backup") from None
        return StoredNode(name, keys, stored.certificate)

    def save(self, node: StoredNode) -> None:
        make_directory(self.path(node.name))
        content = IdentityFile(node.name, node.keys.curve_secret, node.keys.signing_seed, node.certificate)
        save(self.path(node.name) / "identity.msgpack", content)

    def retire(self, name: str) -> None:
        """Delete a node's keys, so that it is no longer listed. Its other files stay."""
        remove(self.path(name) / "identity.msgpack")

    def try_lock(self, name: str) -> FileLock | None:
        """Take the lock that marks a node as running, or return None if it is taken. Call this within ``guard()``."""
        directory = self.path(name)
        make_directory(directory)
        lock = FileLock(directory / "lock")
        if not lock.try_acquire():
            return None
        try:
            # A process that crashed may have left behind the file with its pid and addresses.
            remove(directory / ANNOUNCEMENT)
        except KeystoreError:
            lock.release()
            raise
        return lock

    def announcement(self, name: str) -> RunningNode | None:
        """Read the pid and addresses that this node's process has stored, or return None if there are none yet."""
        path = self.path(name) / ANNOUNCEMENT
        data = read_private(path)
        if data is None:
            return None
        try:
            content = json.loads(data)
            addresses = tuple(map(str, content["addresses"]))
            relays = tuple(map(str, content.get("relays", ())))
            return RunningNode(name, int(content["pid"]), addresses, relays, str(content.get("no_way", "")))
        except (ValueError, KeyError, TypeError):
            raise KeystoreError(f"the file {path} is corrupt: remove it") from None

    def running(self) -> list[RunningNode]:
        """List the nodes that have announced their addresses and still hold their lock, which a crash releases."""
        with self.guard():
            return self._announced(filter(self._is_locked, self.names()))

    def running_at_once(self) -> list[RunningNode]:
        """Like ``running``, but never waits. While another process holds ``guard()``, crashed nodes may be listed too.

        A long list is cached. Every node on the list may be calling this method, and each call reads the files of all
        the others, so the total cost would otherwise be quadratic.
        """
        if time.monotonic() < self._cache_expires_at:
            return list(self._cached_running)
        names = self.names()
        guard = FileLock(self._directory / GUARD)
        try:
            if guard.try_acquire():
                names = list(filter(self._is_locked, names))
        finally:
            guard.release()
        running = self._announced(names)
        if len(running) > CACHE_ABOVE_NODES:
            self._cached_running = list(running)
            self._cache_expires_at = time.monotonic() + CACHE_PER_NODE_S * len(running)
        return running

    def _announced(self, names: Iterable[str]) -> list[RunningNode]:
        return [node for node in map(self.announcement, names) if node is not None]

    def _is_locked(self, name: str) -> bool:
        lock = FileLock(self.path(name) / "lock")
        if not lock.try_acquire():
            return True
        lock.release()
        return False


# -- names and certificates for the nodes of this machine --------------------------------------------------------------


@exported_from("zmesh.security")
def default_node_name() -> str:
    """This machine's host name without its domain, changed into a legal node name."""
    name = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname().partition(".")[0]).lstrip("._-")
    return name[:MAX_NAME_LENGTH] or "node"


def _names_below(machine: str) -> Iterator[str]:
    """The names for a machine's additional nodes: ``desk/2``, ``desk/3``, and so on."""
    return (f"{machine}/{number}" for number in range(2, MAX_NAMES_TRIED))


class NodeIssuer:
    """Chooses names for this machine's nodes, and gets their certificates. Use it within ``NodeStore.guard()``.

    The authority certifies one name for each machine; the machine that founded the mesh uses its first host name.
    Every further node and every client gets a name below it (``desk/2``, ``desk/cli-5c0f11aa``), which the machine
    certifies itself. So a policy or a revocation that names the machine applies to all of them.

    Its methods raise ``KeystoreError``.
    """

    def __init__(
        self, mesh: MeshFile, nodes: NodeStore, authority: Authority | None, rulings: Rulings, stored_name: str
    ) -> None:
        """``authority`` is None if this machine does not have the root CA key.

        ``stored_name`` is this machine's name. While it is empty, the host name is used.
        """
        self.machine = stored_name or default_node_name()
        self._mesh_id = mesh_id_of(mesh.authority_public)
        self._verifier = Verifier(self._mesh_id, mesh.authority_public, rulings)
        self._nodes = nodes
        self._authority = authority
        self._rulings = rulings

    def delegation_certificate(self, node: StoredNode) -> bytes:
        """Return the certificate by which the root CA has made this node a delegated CA, or empty bytes."""
        ruling = self._rulings.ruling_on(key_names(node.keys.curve_public, node.keys.signing_public))
        return ruling.certificate if ruling is not None and ruling.standing is Standing.AUTHORITY else b""

    def delegation(self) -> Delegation | None:
        """Return this machine's credentials as a delegated CA, or None if it is not one."""
        for name in self.own_names():
            node = self._nodes.load(name)
            if node is None:
                continue
            if certificate := self.delegation_certificate(node):
                return Delegation(name, node.keys.signing_seed, certificate)
        return None

    def is_revoked(self, node: StoredNode) -> bool:
        """Whether the authority has revoked these keys."""
        return bool(self._verifier.revocation_of(node.certificate))

    def lock_node(self, node_id: str | None, now_ms: int) -> tuple[StoredNode, FileLock]:
        """Lock and certify the node ``node_id``, or the first free node if that is None."""
        for name in self._candidates(node_id, now_ms):
            lock = self._nodes.try_lock(name)
            if lock is None:
                continue
            try:
                return self._certified(name, now_ms), lock
            except NameTaken:
                lock.release()
                if node_id is not None:
                    raise
            except BaseException:
                lock.release()
                raise
        raise self._in_use(node_id)

    def new_client(self, node_id: str | None, now_ms: int) -> StoredNode:
        """Create a short-lived client identity, certified by the node ``node_id`` or by this machine's first node."""
        issuer = self._client_issuer(node_id, now_ms)
        name = f"{issuer.name}/cli-{os.urandom(4).hex()}"
        keys = NodeKeys.generate()
        return StoredNode(name, keys, self._sign_as_machine(issuer, name, keys, now_ms, CLIENT_LIFE_MS))

    def renew(self, node: StoredNode, *, client: bool, now_ms: int) -> StoredNode:
        """Return the node with an up-to-date certificate, as if it were starting now."""
        if not client:
            return self._certified(node.name, now_ms)
        issuer = self._certified(node.name.partition("/")[0], now_ms)
        certificate = self._sign_as_machine(issuer, node.name, node.keys, now_ms, CLIENT_LIFE_MS)
        return StoredNode(node.name, node.keys, certificate)

    def own_names(self) -> list[str]:
        """The names of this machine that the authority has certified. The machine's own name comes first."""
        names = [name for name in self._nodes.names() if "/" not in name]
        return sorted(names, key=lambda name: (name != self.machine, name))

    def has_machine_name(self) -> bool:
        """Whether the CA has certified the machine's own name, rather than only names chosen for particular nodes."""
        pattern = re.compile(rf"{re.escape(self.machine)}(-\d+)?")
        return any(map(pattern.fullmatch, self.own_names()))

    def is_enrolled(self, at_ms: int) -> bool:
        """Whether this machine has a certificate of the authority that is valid at that time."""
        return any(self._is_valid(name, at_ms) for name in self.own_names())

    def _candidates(self, node_id: str | None, now_ms: int) -> Iterator[str]:
        """The names that a starting node tries, in order."""
        if node_id is not None:
            if not NAME_PATTERN.fullmatch(node_id):
                raise KeystoreError(f"invalid node name {node_id!r}: use 1-63 letters, digits, '.', '_' or '-'")
            yield node_id
        elif self._authority is not None:
            yield from self._root_ca_candidates()
        else:
            names = self._enrolled_names(now_ms)
            yield from names
            yield from _names_below(names[0])

    def _root_ca_candidates(self) -> Iterator[str]:
        """The names that a starting node tries on the machine with the root CA key, which can certify new names."""
        own = self.own_names()
        if own and not self.has_machine_name():
            # The user chose the name ``own[0]`` for a particular node. Leave that name free so that the node can
            # restart, and use ``NAME/2``, ``NAME/3`` and so on.
            yield from _names_below(own[0])
            return
        names = numbered(self.machine)
        for first in names:
            yield first
            own = self.own_names()
            # The generator resumes here only if the caller could not use ``first``. Either a local node is running
            # under that name, or another machine owns it.
            if first in own:
                # Older zmesh versions called additional nodes ``desk-2`` instead of ``desk/2``. Try such stored names
                # first, so that those nodes find their files. The search takes milliseconds, so skip it if ``first`` is
                # the only stored name.
                if len(own) > 1:
                    yield from (name for name in names if name in own)
                yield from _names_below(first)
                return

    def _enrolled_names(self, now_ms: int) -> list[str]:
        """The names of this machine with a valid certificate, or all its names if none has one."""
        names = self.own_names()
        if not names:
            raise KeystoreError(
                "this machine has no certificate for the mesh: get a join string with `zmesh invite` on the machine "
                "that created it, and run `zmesh-node --join STRING`"
            )
        return [name for name in names if self._is_valid(name, now_ms)] or names

    def _in_use(self, node_id: str | None) -> KeystoreError:
        if node_id is None:
            return KeystoreError(
                f"{MAX_NAMES_TRIED} nodes of this mesh are already running on this machine, which is the limit: stop "
                "some of them"
            )
        running = self._nodes.announcement(node_id)
        process = f"process {running.pid}" if running is not None else "another process"
        return KeystoreError(
            f"the node {node_id!r} is already running on this machine ({process}): stop it, or give the new node "
            "another name"
        )

    def _client_issuer(self, node_id: str | None, now_ms: int) -> StoredNode:
        """The node whose key signs a new client's certificate."""
        if node_id is not None:
            return self._certified(node_id.partition("/")[0], now_ms)
        if self._authority is None or self.own_names():
            return self._certified(self._enrolled_names(now_ms)[0], now_ms)
        for name in numbered(self.machine):
            try:
                return self._certified(name, now_ms)
            except NameTaken:
                # Another machine of the mesh has the same host name, so try the next name.
                continue
        raise self._in_use(None)

    def _certified(self, name: str, now_ms: int) -> StoredNode:
        """The node with a valid certificate, which is issued or renewed if that is necessary and possible."""
        stored = self._nodes.load(name)
        keys = stored.keys if stored is not None else NodeKeys.generate()
        node = StoredNode(name, keys, self._certificate(name, keys, stored, now_ms))
        self.check_valid(node, now_ms)
        if stored is None or stored.certificate != node.certificate:
            self._nodes.save(node)
        return node

    def _certificate(self, name: str, keys: NodeKeys, stored: StoredNode | None, now_ms: int) -> bytes:
        if "/" in name:
            issuer = self._certified(name.partition("/")[0], now_ms)
            return self._sign_as_machine(issuer, name, keys, now_ms, MAX_DELEGATED_LIFE_MS)
        if stored is not None:
            if delegation := self.delegation_certificate(stored):
                return delegation
            if self._authority is None or not self._needs_renewal(stored, now_ms):
                return stored.certificate
        if self._authority is not None:
            return self._authority.issue(name, keys.curve_public, keys.signing_public, now_ms)
        names = self._enrolled_names(now_ms)
        raise KeystoreError(
            f"this machine's certificate does not allow the name {name!r}: use --name {names[0]}, --name "
            f"{names[0]}/{name[:31]}, or join under that name with a new join string"
        )

    def _needs_renewal(self, stored: StoredNode, now_ms: int) -> bool:
        try:
            verified = self._verifier.verify(stored.certificate, now_ms, stored.keys.curve_public)
        except CertificateRefused as refusal:
            # Renew only an expired certificate. Renewing for any other reason would hide the problem.
            return refusal.reason_code is RefusalReason.EXPIRED
        return verified.not_after_ms - now_ms < NODE_LIFE_MS // 2

    def _sign_as_machine(self, issuer: StoredNode, name: str, keys: NodeKeys, now_ms: int, life_ms: int) -> bytes:
        """Certify a node or client with this machine's key. Returns the chain, including the machine's certificate."""
        above = decode_chain(issuer.certificate)
        link = above[0]
        # The new certificate must not start before its issuer's, even if this machine's clock is behind the CA's.
        not_before_ms = max(now_ms, link.certificate.not_before_ms)
        certificate = Certificate(
            mesh_id=self._mesh_id,
            name=name,
            serial=int.from_bytes(os.urandom(SERIAL_BYTES)),
            curve_key=z85_decode(keys.curve_public),
            signing_key=keys.signing_public,
            issuer=issuer.name,
            not_before_ms=not_before_ms,
            not_after_ms=min(not_before_ms + life_ms, link.certificate.not_after_ms),
        )
        return encode_chain([sign(certificate, issuer.keys.signing_seed), *above])

    def check_valid(self, node: StoredNode, now_ms: int) -> None:
        """Raise ``KeystoreError`` unless the node may start with its certificate."""
        try:
            verified = self._verifier.verify(node.certificate, now_ms, node.keys.curve_public)
        except CertificateRefused as refusal:
            if refusal.reason_code is RefusalReason.REVOKED:
                # Let the node start: the revocation may have been lifted without this machine knowing. If it is still
                # in force, the peers refuse the node.
                return
            remedy = ""
            if refusal.reason_code is RefusalReason.EXPIRED:
                remedy = "; to renew it, run `zmesh-node --join STRING` with a new string from `zmesh invite`"
            raise KeystoreError(f"this node cannot start: {refusal}{remedy}") from None
        if verified.name != node.name or verified.signing_public != node.keys.signing_public:
            raise KeystoreError(f"the certificate of {node.name!r} does not match its keys: restore it from a backup")

    def _is_valid(self, name: str, now_ms: int) -> bool:
        node = self._nodes.load(name)
        if node is None:
            return False
        try:
            self._verifier.verify(node.certificate, now_ms, node.keys.curve_public)
        except CertificateRefused:
            return False
        return True
