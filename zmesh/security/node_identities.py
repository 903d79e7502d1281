"""The names, keys and certificates of this machine's nodes, which are stored in ``HOME/MESH/nodes``.

Several nodes can run on one machine, and each needs an identity of its own. When a node starts, ``NodeIssuer`` chooses
a free name, such as ``desk`` or ``desk/2``, and gets a certificate for it. ``NodeStore`` keeps each name's files in a
directory. The running node holds an ``IdentityLock`` on its name. The operating system releases that lock after a
crash, so the locks also show which nodes are running.

A process that needs the files of a stopped node *borrows* its name: it takes the lock, and creates the file
``borrowed.lock``. A starting node *recalls* the name by deleting that file, and waits for the lock. Borrowing therefore
does not change which name a program gets.

``Keystore.claim`` ties these steps together, and ``keystore.py`` lists all files.
"""

from __future__ import annotations

import json
import os
import re
import socket
import time
import zlib
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import cache
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from zmesh.base.config import parse_peer_address
from zmesh.base.model import is_store_node, is_worker_node
from zmesh.base.system import boot_identity, lock_file, open_private, remove_file, unlock_file
from zmesh.base.version import PROTOCOL_VERSION, describe_mismatch
from zmesh.errors import ConfigurationError, KeystoreError
from zmesh.security.ca.authority import (
    DAY_MS,
    MAX_NAME_LENGTH,
    MAX_NAMES_TRIED,
    NODE_LIFE_MS,
    Authority,
    Delegation,
    NameTaken,
    numbered,
)
from zmesh.security.crypto.certificates import Identity, Verifier, decode_chain, encode_chain, sign
from zmesh.security.crypto.keys import (
    MAX_FILE_BYTES,
    SMALL_FILE_BYTES,
    FileLock,
    HoldsSecrets,
    IdentityFile,
    MeshFile,
    NodeKeys,
    check_name,
    curve_public_of,
    explained,
    is_there,
    key_names,
    load,
    make_directory,
    mesh_id_of,
    read_private,
    remove,
    save,
    write_private,
    z85_decode,
)
from zmesh.security.home_place import HomePlace
from zmesh.security.protocol.chains import (
    MAX_DELEGATED_LIFE_MS,
    NAME_PATTERN,
    Certificate,
    CertificateRefused,
    RefusalReason,
)
from zmesh.security.protocol.rulings import Standing
from zmesh.security.rulings_file import Rulings

# A client's certificate is valid for this long. Most commands need only seconds, but a long lifetime tolerates clock
# skew between machines.
CLIENT_LIFE_MS = 2 * DAY_MS
# This is the size of a certificate's random serial number. It is large enough to make collisions unlikely.
SERIAL_BYTES = 7
# ``NodeStore.guard`` locks this file, to lock the directory of all nodes.
GUARD = ".lock"
# A file with this prefix marks the machine as drained. The file is empty, so that a full disk has room for it.
DRAINED = ".drained-"
# Wait at most this long for the ``GUARD`` lock file. A process holds it for only milliseconds, unless it is suspended.
GUARD_TIMEOUT_S = 10.0
# A starting node waits this long for a borrowed name. Others wait for the guard meanwhile, so this must be shorter.
RECALL_TIMEOUT_S = 8.0
RECALL_POLL_S = 0.005
# A node's incarnation is normally its start time in ms. If the clock was set back, the new incarnation is the previous
# one plus this step. The step is large because each run numbers its sessions upward from its incarnation. A small step
# could make the new run reuse session numbers of the previous run.
CLOCK_SET_BACK_MS = 1_000_000
# A stored incarnation with this many digits or more counts as corrupt.
MAX_INCARNATION_DIGITS = 19

# These files are in each node's directory.
IDENTITY = "identity.msgpack"
ANNOUNCEMENT = "running.json"
ADDRESSES = "addresses"
QUORUM = "quorum.json"
JOURNAL = "messages.sqlite"
INCARNATION = "incarnation"
BORROWED = "borrowed.lock"


class NameUse(Enum):
    """Who has locked a node's name."""

    FREE = auto()
    RUNNING = auto()
    BORROWED = auto()


class RunningNode(Struct, frozen=True):
    """A node that is running on this machine, as listed by ``Keystore.running``."""

    node_id: str
    """The node's name."""
    pid: int
    """The id of the node's process."""
    addresses: tuple[str, ...]
    """The addresses at which the node accepts new peers, as "tcp://HOST:PORT", best first."""
    relays: tuple[str, ...] = ()
    """The relays that forward traffic to the node, for peers that cannot connect directly."""
    no_way: str = ""
    """Advice for the user if this node and a peer can connect in only one direction. Otherwise, an empty string."""
    protocol_version: int = PROTOCOL_VERSION
    """The protocol version of the node's process, or 0 if the node has not stored one."""

    def describe_mismatch(self, own: str) -> str:
        """Explain that this node runs another version than ``own``, such as "this client"."""
        node = f"the node {self.node_id!r} on this machine (process {self.pid})"
        return describe_mismatch(node, self.protocol_version, own)


class StateFiles(NamedTuple):
    """The paths of a node's shared state files, whether or not the files exist."""

    weak: Path
    """The weak store's file, ``state.sqlite``."""
    strong: Path
    """The Raft store's file, ``strong.sqlite``."""

    @classmethod
    def of(cls, directory: Path) -> StateFiles:
        """Return the paths of the state files in a node's ``directory``."""
        return cls(directory / "state.sqlite", directory / "strong.sqlite")


class IdentityLock:
    """Reserves a node identity for this process, until ``release`` is called or the process ends.

    A client's identity is temporary, so nothing is stored on disk for a client.
    """

    def __init__(
        self,
        identity: Identity,
        incarnation: int = 0,
        directory: Path | None = None,
        lock: FileLock | None = None,
        *,
        place: HomePlace | None = None,
    ) -> None:
        self.identity = identity
        """The node's name, keys and certificate. The running node replaces this when it renews its certificate."""
        self.incarnation = incarnation
        """A number that identifies this run of the node, and is greater than that of every earlier run."""
        self._directory = directory
        self._lock = lock
        self._place = place

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.identity!r})"

    @property
    def place(self) -> bytes:
        """An id that all running programs of the home directory share, and that its copies do not have."""
        return b"" if self._place is None else self._place.id

    @property
    def journal(self) -> Path | None:
        """The path of the file that stores the node's durable messages, or None for a client."""
        return self._directory / JOURNAL if self._directory is not None else None

    @property
    def state(self) -> StateFiles | None:
        """The paths of the files that store the node's shared state, or None for a client."""
        return StateFiles.of(self._directory) if self._directory is not None else None

    def remembered(self) -> tuple[str, ...]:
        """Return the peer addresses that ``remember`` has stored, as "tcp://HOST:PORT".

        The result is empty for a client. Raises ``KeystoreError``.
        """
        return read_addresses(self._directory / ADDRESSES) if self._directory is not None else ()

    def remember(self, addresses: Sequence[str]) -> None:
        """Store the addresses of members. Does nothing for a client. Raises ``KeystoreError``."""
        if self._directory is not None:
            write_private(self._directory / ADDRESSES, "".join(f"{address}\n" for address in addresses).encode())

    def _load_quorum(self) -> bytes:
        """Read which machines the node last saw while it had a quorum. Durable queue groups use this."""
        if self._directory is None:
            return b""
        return read_private(self._directory / QUORUM) or b""

    def _save_quorum(self, data: bytes) -> None:
        if self._directory is not None:
            write_private(self._directory / QUORUM, data)

    def announce(self, addresses: Sequence[str], relays: Sequence[str] = (), no_way: str = "") -> None:
        """Write the node's pid, addresses and version to a file, so that other local programs can find the node.

        For the arguments, see the fields of ``RunningNode``. Does nothing for a client. Raises ``KeystoreError``.
        """
        if self._directory is not None:
            content = {"node_id": self.identity.node_id, "pid": os.getpid(), "addresses": list(addresses)}
            content |= {"relays": list(relays), "no_way": no_way, "protocol_version": PROTOCOL_VERSION}
            write_private(self._directory / ANNOUNCEMENT, json.dumps(content).encode())

    def renumber(self, now_ms: int, above: int) -> int:
        """Choose, store and return a new incarnation, which identifies this run of the node.

        The result is normally ``now_ms``. It is always greater than both the previous incarnation and ``above``. If
        peers remember a higher incarnation of this node, pass that number as ``above``. Raises ``KeystoreError``.
        """
        above = max(above, self.incarnation)
        if self._directory is None:
            self.incarnation = next_incarnation(now_ms, above)
            return self.incarnation
        path = self._directory / INCARNATION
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
        if self._place is not None:
            self._place.release()
        directory = self._directory
        self._directory = None
        lock = self._lock
        self._lock = None
        if directory is not None and lock is not None:
            try:
                remove(directory / ANNOUNCEMENT)
            finally:
                lock.release()


def read_addresses(path: Path) -> tuple[str, ...]:
    """Read the addresses that ``IdentityLock.remember`` has stored, if any. Raises ``KeystoreError``."""
    data = read_private(path)
    if data is None:
        return ()
    try:
        addresses = tuple(data.decode().splitlines())
        for address in addresses:
            parse_peer_address(address)
    except UnicodeDecodeError, ConfigurationError:
        raise KeystoreError(f"the file {path} is corrupt: it must have one address per line") from None
    return addresses


def next_incarnation(now_ms: int, last: int) -> int:
    """Return an incarnation greater than ``last``. It is normally the current time, ``now_ms``."""
    return now_ms if now_ms > last else last + CLOCK_SET_BACK_MS


# -- the nodes of one mesh directory -----------------------------------------------------------------------------------


class StoredNode(HoldsSecrets, Struct, frozen=True):
    """A node's keys and certificate chain, as they are stored."""

    name: str
    """The node's name."""
    keys: NodeKeys
    """The node's secret keys."""
    certificate: bytes
    """The node's encoded certificate chain."""

    def identity(self, mesh: MeshFile) -> Identity:
        """Build an ``Identity`` from the node's keys and the details of ``mesh``."""
        return Identity(
            node_id=self.name,
            mesh=mesh.name,
            mesh_id=mesh_id_of(mesh.authority_public),
            curve_public=self.keys.curve_public,
            curve_secret=self.keys.curve_secret,
            signing_seed=self.keys.signing_seed,
            certificate=self.certificate,
            authority_public=mesh.authority_public,
            # All nodes share the gate keys, for the port at which new nodes introduce themselves.
            gate_public=curve_public_of(mesh.gate_secret),
            gate_secret=mesh.gate_secret,
        )


# The list of running nodes is cached if it has more than ``CACHE_ABOVE_NODES`` entries. The cache's lifetime is
# ``CACHE_PER_NODE_S`` multiplied by the number of nodes.
CACHE_ABOVE_NODES = 8
CACHE_PER_NODE_S = 0.1
# It is also cached in a home with many directories of stopped nodes, because each costs a system call.
CACHE_ABOVE_DIRECTORIES = 100
CACHE_PER_DIRECTORY_S = 0.0001


class NodeStore:
    """Manages the files in ``HOME/MESH/nodes``. The methods do blocking I/O, and can raise ``KeystoreError``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._prefix = f"{directory}{os.sep}"
        self._cached_running: list[RunningNode] = []
        self._cache_expires_at = 0.0

    @contextmanager
    def guard(self) -> Iterator[None]:
        """Lock the whole directory, so that only one process at a time takes or tests the nodes' lock files.

        ``running`` tests a node's lock by briefly acquiring it. Without this guard, a starting node could find its lock
        held by such a test, and wrongly conclude that its name is in use.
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
        # Store ``desk/2`` as ``desk+2``, because a slash would create a subdirectory. Node names never contain "+".
        return self._directory / name.replace("/", "+")

    def file_of(self, name: str, file: str) -> str:
        """The path of a node's file, as a string. A home can have thousands of nodes, for which ``Path`` is slow."""
        return f"{self._prefix}{name.replace('/', '+')}{os.sep}{file}"

    def has(self, name: str, file: str) -> bool:
        """Whether a node has a file. Only ``names`` reports a directory that cannot be searched."""
        return os.access(self.file_of(name, file), os.F_OK)

    def version_of(self, name: str, file: str) -> tuple[int, int] | None:
        """The modification time in nanoseconds and the size of a node's file, or None if they cannot be read."""
        try:
            status = os.stat(self.file_of(name, file))
        except OSError:
            return None
        return status.st_mtime_ns, status.st_size

    def read(self, name: str, file: str) -> bytes:
        """Read a node's file that has no secret, without the checks of ``read_private``. Raises ``OSError``."""
        descriptor = open_private(self.file_of(name, file), os.O_RDONLY)
        try:
            data = os.read(descriptor, SMALL_FILE_BYTES)
            if len(data) == SMALL_FILE_BYTES:
                data += os.read(descriptor, MAX_FILE_BYTES)
            return data
        finally:
            os.close(descriptor)

    def names(self, machine: str | None = None, skipped: Container[str] = ()) -> list[str]:
        """The names of the stored nodes, sorted. With ``machine``, only that name and those below it."""
        names = [entry.replace("+", "/") for entry in self._entries()]
        if machine is not None:
            names = [name for name in names if name.partition("/")[0] == machine]
        return sorted(name for name in names if name not in skipped and self.is_stored(name))

    def names_with(self, *files: str) -> list[str]:
        """The names of the stored nodes that have one of these files, sorted."""
        return self._names_among(self._entries(), *files)

    def _names_among(self, entries: list[str], *files: str) -> list[str]:
        found: set[str] = set()
        for file in files:
            found.update(entry for entry in entries if os.access(f"{self._prefix}{entry}{os.sep}{file}", os.F_OK))
        return sorted(filter(self.is_stored, (entry.replace("+", "/") for entry in found)))

    def machine_names(self) -> list[str]:
        """The names of the stored nodes that are below no other name."""
        return [entry for entry in self._entries() if "+" not in entry and self.is_stored(entry)]

    def take_place(self) -> HomePlace:
        """Join the programs that run in this directory. Call this within ``guard()``."""
        return HomePlace(self._directory)

    def is_drained(self) -> bool:
        """Whether the machine is marked as drained."""
        return os.access(self._directory / _drain_marker(), os.F_OK)

    def mark_drained(self, *, is_on: bool) -> None:
        """Create or remove the marker of a drained machine, and remove those of earlier boots."""
        if is_on:
            write_private(self._directory / _drain_marker(), b"")
        for entry in self._entries():
            if entry.startswith(DRAINED) and not (is_on and entry == _drain_marker()):
                remove(self._directory / entry)

    def is_stored(self, name: str) -> bool:
        if not NAME_PATTERN.fullmatch(name):
            return False
        return self.has(name, IDENTITY) or is_there(self.path(name) / IDENTITY)

    def _entries(self) -> list[str]:
        make_directory(self._directory)
        with explained("read", self._directory):
            return os.listdir(self._directory)

    def load(self, name: str) -> StoredNode | None:
        """Load the keys and certificate of the node ``name``, or return None if there is no such node."""
        check_name(self._directory, name)
        path = self.path(name) / IDENTITY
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
        save(self.path(node.name) / IDENTITY, content)

    def retire(self, name: str) -> None:
        """Delete a node's keys, so that it is no longer listed. Its other files stay."""
        remove(self.path(name) / IDENTITY)

    def try_lock(self, name: str) -> FileLock | None:
        """Take the lock that marks a node as running, or return None if it is taken. Call this within ``guard()``."""
        check_name(self._directory, name)
        directory = self.path(name)
        make_directory(directory)
        lock = FileLock(directory / "lock")
        if not lock.try_acquire():
            return None
        try:
            # A process that crashed may have left behind the file with its pid and addresses.
            remove(directory / ANNOUNCEMENT)
            _remove_flag(directory / BORROWED)
        except KeystoreError:
            lock.release()
            raise
        return lock

    def lock_or_recall(self, name: str) -> FileLock | None:
        """Like ``try_lock``, but recall a borrowed name, and wait for it. Call this within ``guard()``."""
        lock = self.try_lock(name)
        if lock is not None or not self._is_marked_as_borrowed(name):
            return lock
        _remove_flag(self.path(name) / BORROWED)
        deadline = time.monotonic() + RECALL_TIMEOUT_S
        while lock is None and time.monotonic() < deadline and not is_there(self.path(name) / ANNOUNCEMENT):
            time.sleep(RECALL_POLL_S)
            lock = self.try_lock(name)
        return lock

    def borrow(self, name: str, *, recalls: bool = False) -> FileLock | None:
        """Borrow a name, or return None if it is in use. Call this within ``guard()``.

        Do not take the guard again before releasing the lock: a node that recalls the name holds the guard.
        """
        lock = self.lock_or_recall(name) if recalls else self.try_lock(name)
        if lock is not None:
            path = self.path(name) / BORROWED
            try:
                # On a full disk, the file stays empty.
                with (
                    explained("write", path),
                    open(path, "wb", buffering=0, opener=open_private) as file,
                    suppress(OSError),
                ):
                    file.write(b"%d" % os.getpid())
            except KeystoreError:
                lock.release()
                raise
        return lock

    @contextmanager
    def borrowed(self, name: str, *, recalls: bool = False) -> Iterator[bool]:
        """Try to borrow a name for a moment, and yield whether that has succeeded."""
        with self.guard():
            lock = self.borrow(name, recalls=recalls)
        try:
            yield lock is not None
        finally:
            if lock is not None:
                lock.release()

    def borrowers(self) -> dict[str, int]:
        """Map each borrowed name to the id of the process that has it."""
        with self.guard():
            names = [name for name in self.names() if self.use_of(name) is NameUse.BORROWED]
            return {name: int(read_private(self.path(name) / BORROWED) or 0) for name in names}

    def is_recalled(self, name: str) -> bool:
        """Whether another process waits for a name that this one has borrowed."""
        return not is_there(self.path(name) / BORROWED)

    def use_of(self, name: str) -> NameUse:
        """Call this within ``guard()``."""
        if not self._is_locked(name):
            return NameUse.FREE
        return NameUse.BORROWED if self._is_marked_as_borrowed(name) else NameUse.RUNNING

    def _is_marked_as_borrowed(self, name: str) -> bool:
        # The file stays until the name is locked again.
        return is_there(self.path(name) / BORROWED)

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
            no_way = str(content.get("no_way", ""))
            version = int(content.get("protocol_version", 0))
            return RunningNode(name, int(content["pid"]), addresses, relays, no_way, version)
        except ValueError, KeyError, TypeError:
            raise KeystoreError(f"the file {path} is corrupt: remove it") from None

    def running(self) -> list[RunningNode]:
        """List the running nodes. A node counts as running if it holds its lock and has stored its addresses."""
        with self.guard():
            return self._announced(filter(self._is_locked, self.names_with(ANNOUNCEMENT)))

    def running_other_versions(self) -> list[RunningNode]:
        """List the running nodes whose protocol version is not that of this process.

        Every version deletes a node's announcement when it locks the name, so the announcement of a locked name is
        always that of the lock's holder. A node that is still starting has none, and is not listed. Nor is a borrowed
        name, but its borrower is.
        """
        # Each starting node calls this method, so it waits for the guard only if some announcement has another version.
        for name in self.names_with(ANNOUNCEMENT):
            node = None
            # A power cut may have damaged the file of a node that no longer runs.
            with suppress(KeystoreError):
                node = self.announcement(name)
            if node is not None and node.protocol_version != PROTOCOL_VERSION:
                return [each for each in self.running() if each.protocol_version != PROTOCOL_VERSION]
        return []

    def running_at_once(self) -> list[RunningNode]:
        """List the running nodes without waiting for the directory lock, ``guard()``.

        Detecting crashed nodes requires that lock. If the lock is busy, the result may therefore include crashed nodes.

        When the home has many nodes, the result is cached briefly. Each node may call this method, and each call reads
        the files of all nodes, so the total cost would otherwise be quadratic.
        """
        if time.monotonic() < self._cache_expires_at:
            return list(self._cached_running)
        entries = self._entries()
        names = self._names_among(entries, ANNOUNCEMENT)
        guard = FileLock(self._directory / GUARD)
        try:
            if guard.try_acquire():
                names = list(filter(self._is_locked, names))
        finally:
            guard.release()
        running = self._announced(names)
        self._cached_running = list(running)
        if len(running) > CACHE_ABOVE_NODES:
            self._cache_expires_at = time.monotonic() + CACHE_PER_NODE_S * len(running)
        elif len(entries) > CACHE_ABOVE_DIRECTORIES:
            self._cache_expires_at = time.monotonic() + CACHE_PER_DIRECTORY_S * len(entries)
        return running

    def after_announcement(self) -> None:
        """Make ``running_at_once`` look again. Of two nodes that start together, at least one then finds the other."""
        if len(self._cached_running) <= CACHE_ABOVE_NODES:  # Otherwise they meet through the listed nodes.
            self._cache_expires_at = 0.0

    def _announced(self, names: Iterable[str]) -> list[RunningNode]:
        return [node for node in map(self.announcement, names) if node is not None]

    def _is_locked(self, name: str) -> bool:
        # Only a file that is missing or faulty needs the slower ``FileLock``, which creates it or explains the error.
        with suppress(OSError):
            descriptor = open_private(self.file_of(name, "lock"), os.O_RDWR)
            try:
                lock_file(descriptor)
                unlock_file(descriptor)
                return False
            finally:
                os.close(descriptor)
        lock = FileLock(self.path(name) / "lock")
        if not lock.try_acquire():
            return True
        lock.release()
        return False


def _remove_flag(path: Path) -> None:
    """Delete a file that matters only to running processes, and so without waiting for the disk."""
    with explained("remove", path):
        remove_file(path)


# -- names and certificates for the nodes of this machine --------------------------------------------------------------


def default_node_name() -> str:
    """Return this machine's host name without the domain, converted to a valid node name."""
    name = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname().partition(".")[0]).lstrip("._-")
    return name[:MAX_NAME_LENGTH] or "node"


def is_named_after(name: str, machine: str) -> bool:
    """Whether a top-level name is one that the CA generates for a machine, such as ``desk`` or ``desk-2``."""
    return re.fullmatch(rf"{re.escape(machine)}(-\d+)?", name) is not None


def _names_below(machine: str) -> Iterator[str]:
    """The names for a machine's additional nodes: ``desk/2``, ``desk/3``, and so on."""
    return (f"{machine}/{number}" for number in range(2, MAX_NAMES_TRIED))


def _chosen_name_below(machine: str, name: str) -> str:
    """``machine/name``, with a suffix if ``zmesh-node`` needs that name and its files for a process of its own."""
    full_name = f"{machine}/{name}"
    if is_store_node(full_name) or is_worker_node(full_name):
        return f"{full_name}.app"
    return full_name


@cache
def _drain_marker() -> str:
    """The marker's file name. It depends on the boot, so that a machine without a ``zmesh-node`` returns to service."""
    # The rest is the network namespace, in which the programs of one home directory may differ.
    boot, _, _ = boot_identity().partition(b" ")
    return f"{DRAINED}{zlib.crc32(boot):08x}"


class NodeIssuer:
    """Chooses names for this machine's nodes, and gets their certificates.

    The CA certifies one name per machine, such as ``desk``. The machine itself certifies its other nodes and its
    clients, with names such as ``desk/2`` and ``desk/cli-5c0f11aa``. A policy or a revocation for ``desk`` therefore
    covers all of these names.

    Hold ``NodeStore.guard()`` while you use this class. The methods raise ``KeystoreError``.
    """

    def __init__(
        self, mesh: MeshFile, nodes: NodeStore, authority: Authority | None, rulings: Rulings, stored_name: str
    ) -> None:
        """Create an issuer. ``authority`` is None unless this machine has the root CA key.

        ``stored_name`` is this machine's saved name. Pass an empty string to use the host name.
        """
        self.machine = stored_name or default_node_name()
        self._mesh_id = mesh_id_of(mesh.authority_public)
        self._verifier = Verifier(self._mesh_id, mesh.authority_public, rulings)
        self._nodes = nodes
        self._authority = authority
        self._rulings = rulings

    def delegation_certificate(self, node: StoredNode) -> bytes:
        """Return the certificate that lets this node act as a CA, or empty bytes if there is none."""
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
        """Whether the CA has revoked the keys of ``node``."""
        return bool(self._verifier.revocation_of(node.certificate))

    def full_name(self, name: str, now_ms: int) -> str:
        """Return ``name`` if this machine can have a certificate for it, and otherwise ``MACHINE/name``."""
        stored = self._nodes.names()
        if name in stored:
            return name
        candidates = [_chosen_name_below(machine, name) for machine in self._enrolled_names(now_ms)]
        # A node keeps its name, and so its data, when its machine gets a further name or restores the root CA key.
        for candidate in candidates:
            if candidate in stored:
                return candidate
        return candidates[0] if self._authority is None else name

    def lock_node(self, node_id: str | None, now_ms: int) -> tuple[StoredNode, FileLock]:
        """Lock a node name and get its certificate. If ``node_id`` is None, use the first free name."""
        for name in self._candidates(node_id, now_ms):
            lock = self._nodes.lock_or_recall(name)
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
        """Create a short-lived client identity. ``node_id``, if given, selects the node that signs the certificate."""
        issuer = self._client_issuer(node_id, now_ms)
        name = f"{issuer.name}/cli-{os.urandom(4).hex()}"
        keys = NodeKeys.generate()
        return StoredNode(name, keys, self._sign_as_machine(issuer, name, keys, now_ms, CLIENT_LIFE_MS))

    def renew(self, node: StoredNode, *, client: bool, now_ms: int) -> StoredNode:
        """Return a copy of ``node`` with an up-to-date certificate."""
        if not client:
            return self._certified(node.name, now_ms)
        issuer = self._certified(node.name.partition("/")[0], now_ms)
        certificate = self._sign_as_machine(issuer, node.name, node.keys, now_ms, CLIENT_LIFE_MS)
        return StoredNode(node.name, node.keys, certificate)

    def own_names(self) -> list[str]:
        """Return the stored top-level names (``desk``, but not ``desk/2``). ``self.machine`` is sorted first."""
        return sorted(self._nodes.machine_names(), key=lambda name: (name != self.machine, name))

    def has_machine_name(self) -> bool:
        """Whether a stored node is named after this machine, such as ``desk`` or ``desk-2`` on machine ``desk``."""
        if self._nodes.is_stored(self.machine):
            return True
        return any(is_named_after(name, self.machine) for name in self.own_names())

    def is_enrolled(self, at_ms: int) -> bool:
        """Whether this machine has a CA-issued certificate that is valid at the time ``at_ms``."""
        return any(self._is_valid(name, at_ms) for name in self.own_names())

    def describe_early_clock(self, now_ms: int) -> str:
        """Explain that a CA-issued certificate of this machine is not valid yet, or return ""."""
        for node in filter(None, map(self._nodes.load, self.own_names())):
            try:
                self._verifier.verify(node.certificate, now_ms, node.keys.curve_public)
            except CertificateRefused as refusal:
                if refusal.reason_code is RefusalReason.NOT_YET_VALID:
                    return str(refusal)
        return ""

    def _candidates(self, node_id: str | None, now_ms: int) -> Iterator[str]:
        """Yield the names that a starting node should try, in order."""
        if node_id is not None:
            if not NAME_PATTERN.fullmatch(node_id):
                raise KeystoreError(
                    f"invalid node name {node_id!r}: use 1-63 letters, digits, '.', '_' or '-', and at most 31 after "
                    "the machine's name"
                )
            yield node_id
        elif self._authority is not None:
            yield from self._root_ca_candidates()
        else:
            names = self._enrolled_names(now_ms)
            yield from names
            yield from _names_below(names[0])

    def _root_ca_candidates(self) -> Iterator[str]:
        """Yield the names that a starting node should try if this machine has the root CA key."""
        own = [] if self.has_machine_name() else self.own_names()
        if own:
            # No stored node has a default name, so the user must have chosen the name ``own[0]``. Leave that name free
            # so that its node can restart, and offer only ``NAME/2``, ``NAME/3`` and so on.
            yield from _names_below(own[0])
            return
        # This iterator yields ``desk``, ``desk-2`` and so on. The search inside the loop consumes the rest of it.
        names = numbered(self.machine)
        for first in names:
            yield first
            own = self.own_names()
            # The generator resumes here only if the caller could not use ``first``. Either a local node is running
            # under that name, or another machine owns it.
            if first in own:
                # A home may have further nodes stored as ``desk-2`` instead of ``desk/2``. Reuse such names, so that
                # those nodes keep their data. Skip this slow search if ``first`` is the only stored name.
                if len(own) > 1:
                    yield from (name for name in names if name in own)
                yield from _names_below(first)
                return

    def _enrolled_names(self, now_ms: int) -> list[str]:
        """Return the names from ``own_names()`` that have a valid certificate. If none has one, return them all."""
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
        """Return the node whose key should sign a new client's certificate."""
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
        """Load or create the node ``name``, and issue or renew its certificate if that is needed and possible."""
        stored = self._nodes.load(name)
        keys = stored.keys if stored is not None else NodeKeys.generate()
        node = StoredNode(name, keys, self._certificate(name, keys, stored, now_ms))
        self.check_valid(node, now_ms)
        if stored is None or stored.certificate != node.certificate:
            self._nodes.save(node)
        return node

    def _certificate(self, name: str, keys: NodeKeys, stored: StoredNode | None, now_ms: int) -> bytes:
        """Return a chain for ``name``. This machine signs that of ``desk/2``, but only a CA signs that of ``desk``."""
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
            # Renew an invalid certificate only if it has expired. Other defects must be reported to the user.
            return refusal.reason_code is RefusalReason.EXPIRED
        return verified.not_after_ms - now_ms < NODE_LIFE_MS // 2

    def _sign_as_machine(self, issuer: StoredNode, name: str, keys: NodeKeys, now_ms: int, life_ms: int) -> bytes:
        """Certify a node or client with this machine's key. Returns the chain, including the machine's certificate."""
        issuer_chain = decode_chain(issuer.certificate)
        link = issuer_chain[0]  # A chain begins with its owner's certificate.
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
        return encode_chain([sign(certificate, issuer.keys.signing_seed), *issuer_chain])

    def check_valid(self, node: StoredNode, now_ms: int) -> None:
        """Raise ``KeystoreError`` if the node's certificate is invalid. A revoked certificate is accepted."""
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
