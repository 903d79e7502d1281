"""The implementation of ``zmesh.base.system`` for Linux and macOS. Its docstrings define the interface.

Each Linux-only system call has a portable fallback. Features are detected at run time, so a Linux without ``/proc``
takes the same paths as macOS. The constants of macOS come from its kernel's headers, which are named beside them.
"""

# mypy: warn-unused-ignores=False, warn-unreachable=False, disable-error-code=attr-defined
# Names that a system lacks are tested for before they are used, which type checkers do not follow.

from __future__ import annotations

import errno
import math
import os
import resource
import select
import selectors
import signal
import socket
import stat
import struct
import sys
import time
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zmesh.base.system.common import DiskSpace, FileAccess, Poll, SelectorPoll, TcpCounters, open_socket, set_option

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

PROC: Final = Path("/proc")
_PID_AT_IMPORT: Final = os.getpid()


@cache
def c_function(name: str) -> Any:
    """A function of the C library, or None if it has none of this name."""
    try:
        import ctypes  # It is slow to import, and some builds of Python lack it.

        return getattr(ctypes.CDLL(None, use_errno=True), name)
    except ImportError, OSError, AttributeError, TypeError:
        return None


def _c_error() -> OSError:
    import ctypes

    return OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


# -- waiting for descriptors -------------------------------------------------------------------------------------------


def new_poll() -> Poll:
    poll: Poll = select.epoll() if hasattr(select, "epoll") else SelectorPoll(selectors.DefaultSelector())
    return poll


def is_any_readable(descriptors: Iterable[int]) -> bool:
    """Whether one of the sockets is readable now. This needs no free descriptor, unlike ``new_poll``."""
    with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:
        for descriptor in descriptors:
            selector.register(descriptor, selectors.EVENT_READ)
        return bool(selector.select(0))


def wait_readable(descriptors: Collection[int], timeout_s: float) -> Collection[int]:
    """Wait until some of the sockets are readable, and return these. Under gevent, other greenlets run meanwhile.

    If another thread closes one of the sockets, the call may return early.
    """
    try:
        poll = select.poll()
    except AttributeError:  # eventlet removes it
        return select.select(descriptors, (), (), timeout_s)[0]
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return dict(poll.poll(timeout_s * 1000))


def wait_for_input(descriptors: Sequence[int]) -> list[int]:
    """Block until some of the descriptors are readable, and return these. They may be terminals and files too."""
    if sys.platform != "linux":  # the poll and the kqueue of macOS do not support terminals
        return select.select(descriptors, (), ())[0]
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poll.poll()]


def has_hung_up(descriptor: int) -> bool:
    """Whether the peer has closed the connection, even if there is unread data."""
    poll = select.poll()
    # macOS has no POLLRDHUP, and reports a closed connection as POLLHUP.
    poll.register(descriptor, getattr(select, "POLLRDHUP", select.POLLHUP))
    return bool(poll.poll(0))


def watch_sockets(loop: AbstractEventLoop) -> None:
    """Make sure that the loop has ``add_reader`` and ``add_writer``. Only the default loop of Windows lacks them."""


# -- TCP ---------------------------------------------------------------------------------------------------------------

# A non-blocking ``connect`` returns this error number while it waits for the peer.
CONNECT_IN_PROGRESS: Final = errno.EINPROGRESS
PORT_TAKEN_ERRORS: Final = (errno.EADDRINUSE,)
_MACOS_RXT_CONNDROPTIME: Final = 0x80  # This option of netinet/tcp.h takes seconds.
_MACOS_PERSIST_TIMEOUT: Final = 0x40  # This is the equivalent for a peer that does not read.


def bind_detects_overlap() -> bool:
    """Whether binding one address of a port fails while another program listens on all of them. macOS allows it."""
    return sys.platform == "linux"


def listen_exclusively(address: tuple[Any, ...], family: int, backlog: int, is_dual_stack: bool) -> socket.socket:
    """Create a TCP listener that shares its address with no other socket. Raises ``OSError``."""
    open_socket(socket.AddressFamily(family)).close()  # Its error names a denied family.
    return socket.create_server(address, family=family, backlog=backlog, dualstack_ipv6=is_dual_stack)


CAN_LIMIT_UNACKNOWLEDGED: Final = hasattr(socket, "TCP_USER_TIMEOUT")


def limit_unacknowledged(connection: Any, timeout_ms: int) -> None:
    """End the connection if the peer takes none of the sent data for so long. TCP would retry for many minutes."""
    if CAN_LIMIT_UNACKNOWLEDGED:
        set_option(connection, socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)
    elif sys.platform == "darwin":
        for option in (_MACOS_RXT_CONNDROPTIME, _MACOS_PERSIST_TIMEOUT):
            set_option(connection, socket.IPPROTO_TCP, option, math.ceil(timeout_ms / 1000))


_SO_ATTACH_FILTER: Final = 26  # asm-generic/socket.h
_SO_DETACH_FILTER: Final = 27
# The kernel runs this classic BPF program on the header of each TCP segment. An instruction consists of an opcode, the
# numbers of instructions to skip if its test is true and if it is false, and an operand.
_DROP_SYN: Final = (
    (0x30, 0, 0, 13),  # Load byte 13, which has the flags.
    (0x45, 0, 1, 0x02),  # Skip the next instruction unless SYN is set.
    (0x06, 0, 0, 0),  # Drop the segment.
    (0x06, 0, 0, 0xFFFFFFFF),  # Keep the whole segment.
)


def drop_connection_requests(listener: Any, *, is_on: bool) -> None:
    """Make a TCP listener ignore new connections, or accept them again. Does nothing on other systems than Linux."""
    if sys.platform != "linux":
        return
    if not is_on:
        listener.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        return
    program = array("B", b"".join(struct.pack("HBBI", *instruction) for instruction in _DROP_SYN))
    address, _ = program.buffer_info()
    sock_fprog = struct.pack("HP", len(_DROP_SYN), address)
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, sock_fprog)


# ``struct tcp_info`` in linux/tcp.h: retransmits, probes, unacked, last_data_recv, last_ack_recv, bytes_acked,
# bytes_received and notsent_bytes (Linux 4.6).
_TCP_INFO: Final = struct.Struct("=2xBB20xI24xII60xQQ8xI")
# A peer counts as silent only after this many unanswered attempts, because one may be lost and one still on its way.
# The age of its last answer is not enough, because a peer with a full window is probed rarely.
_UNANSWERED_ATTEMPTS: Final = 3
_TCP_RTO_MAX_MS: Final = 44  # This number names a socket option of linux/tcp.h.
# ``struct tcp_connection_info`` in netinet/tcp.h: maxseg, snd_sbbytes, txbytes, txretransmitbytes and rxbytes.
_MACOS_TCP_INFO: Final = struct.Struct("=16xI12xI28xQQ8xQ")
# Both structures begin with one byte for the connection's state. These are their numbers for CLOSE_WAIT.
_CLOSE_WAIT: Final = 8
_MACOS_CLOSE_WAIT: Final = 5


def tcp_counters(connection: Any) -> TcpCounters | None:
    """Read the kernel's counters of a TCP socket. Returns None for other sockets, or if the system has none."""
    with suppress(OSError, struct.error):
        if hasattr(socket, "TCP_CONNECTION_INFO"):
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONNECTION_INFO, 256)
            segment_bytes, queued_bytes, transmitted, retransmitted, received = _MACOS_TCP_INFO.unpack_from(info)
            has_send_queue = queued_bytes > segment_bytes
            is_closing = info[0] == _MACOS_CLOSE_WAIT
            sent = transmitted - retransmitted
            return TcpCounters(
                received, sent, has_send_queue, has_unacknowledged=queued_bytes > 0, has_hung_up=is_closing
            )

        if hasattr(socket, "TCP_INFO") and sys.platform == "linux":  # other systems have another structure
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            (
                retransmits,
                probes,
                segments_in_flight,
                since_last_data_ms,
                since_last_ack_ms,
                acknowledged,
                received,
                unsent_bytes,
            ) = _TCP_INFO.unpack(info)
            is_peer_silent = retransmits + probes >= _UNANSWERED_ATTEMPTS
            unanswered_s = min(since_last_data_ms, since_last_ack_ms) / 1000 if is_peer_silent else 0.0
            has_unacknowledged = unsent_bytes > 0 or segments_in_flight > 0
            has_send_queue = unsent_bytes > 0 or segments_in_flight > 1
            is_closing = info[0] == _CLOSE_WAIT
            return TcpCounters(received, acknowledged, has_send_queue, unanswered_s, has_unacknowledged, is_closing)
    return None


def reports_unanswered_probes() -> bool:
    """Whether ``tcp_counters`` can tell an unreachable peer from a slow reader."""
    return hasattr(socket, "TCP_INFO") and sys.platform == "linux"


def limit_probe_interval(connection: Any, interval_s: float) -> None:
    """Limit the backoff of TCP's retransmissions and window probes. This has an effect only since Linux 6.15."""
    if sys.platform == "linux":
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, int(interval_s * 1000))


# -- Unix sockets ------------------------------------------------------------------------------------------------------

HAS_UNIX_SOCKETS: Final[bool] = True
# ``struct ucred`` has a pid, a uid and a gid. The last two are unsigned, and some directory services use all 32 bits.
_UCRED: Final = struct.Struct("iII")
# These two constants come from sys/un.h.
_MACOS_SOL_LOCAL = 0
_MACOS_LOCAL_PEERPID = 2
MAX_SOCKET_PATH_BYTES: Final = 103  # This is the limit of macOS. Linux allows 107.
# A user's own temporary directory on macOS would take 49 bytes of a socket's path.
_SHORT_DIRECTORY: Final = "/tmp"


def has_abstract_sockets() -> bool:
    """Whether Unix sockets can have names without files, carry packets, and say who is at the other end."""
    return sys.platform == "linux" and hasattr(socket, "SO_PEERCRED") and hasattr(socket, "SOCK_SEQPACKET")


def abstract_address(name: str) -> str:
    """A socket's name that needs no file, and belongs to the network namespace. See ``has_abstract_sockets``."""
    return f"\0{name}"


def packet_socket() -> socket.socket:
    """A non-blocking Unix socket that preserves message boundaries. See ``has_abstract_sockets``."""
    made = open_socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    made.setblocking(False)
    return made


class PeerProcess(NamedTuple):
    """The process at the other end of a Unix socket, as the kernel recorded it when it connected or began to listen."""

    pid: int  # 0 if it runs in another container, or if the system does not say
    uid: int

    @classmethod
    def of(cls, connection: Any) -> PeerProcess:
        """Identify the peer of ``connection``, which is a socket or asyncio's wrapper of one.

        If the system cannot identify peers, this user is assumed. That is safe, because ``socket_path`` then allows
        sockets only in directories that no other user can reach.
        """
        if hasattr(socket, "SO_PEERCRED"):
            pid, uid, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
            return cls(pid, uid)
        getpeereid = c_function("getpeereid")
        if getpeereid is None:
            return cls(pid=0, uid=os.geteuid())
        import ctypes

        user = ctypes.c_uint32()
        group = ctypes.c_uint32()
        if getpeereid(connection.fileno(), ctypes.byref(user), ctypes.byref(group)):
            return cls(pid=0, uid=-1)  # The socket is not connected.
        try:
            return cls(connection.getsockopt(_MACOS_SOL_LOCAL, _MACOS_LOCAL_PEERPID), user.value)
        except OSError:  # it has disconnected already
            return cls(pid=0, uid=user.value)

    @property
    def is_ours(self) -> bool:
        """Whether it has the same user, and a process id that is visible here."""
        return self.uid == os.geteuid() and self.pid > 0


@contextmanager
def socket_path(path: Path) -> Iterator[str]:
    """A path of the same socket that is short enough to bind or to connect. Raises ``OSError``.

    If the system does not say who is at the other end, the directory must keep other users out.

    A path that is too long is reached through a descriptor of its directory, or else through a temporary symbolic link.
    """
    if not hasattr(socket, "SO_PEERCRED") and c_function("getpeereid") is None:
        status = path.parent.stat()
        if status.st_uid != os.geteuid() or stat.S_IMODE(status.st_mode) & 0o077:
            raise PermissionError(errno.EACCES, "its directory is not private to this user", str(path))
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        yield str(path)
    elif hasattr(os, "O_PATH") and (PROC / "self/fd").is_dir():
        directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield f"{PROC}/self/fd/{directory}/{path.name}"
        finally:
            os.close(directory)
    else:
        import tempfile

        parent = _SHORT_DIRECTORY if os.access(_SHORT_DIRECTORY, os.W_OK) else None
        with tempfile.TemporaryDirectory(prefix="zmesh-", dir=parent) as private:
            os.symlink(path.parent.absolute(), f"{private}/to")
            yield f"{private}/to/{path.name}"


# -- private sockets ---------------------------------------------------------------------------------------------------
# A private socket has a path, and connects only the processes of one user. A server calls ``authenticate`` for each new
# connection. Both ends then check ``is_of_this_user`` before they trust the other.


def bind_privately(path: Path) -> socket.socket:
    """A socket at this path, ready to listen. Raises ``OSError``."""
    path.unlink(missing_ok=True)  # A killed process may have left the file.
    listener = private_socket()
    try:
        with socket_path(path) as name:
            listener.bind(name)
            os.chmod(name, 0o600)
    except BaseException:
        listener.close()
        raise
    return listener


def is_of_this_user(connection: Any) -> bool:
    """Whether the process at the other end has the same user, according to the kernel."""
    return PeerProcess.of(connection).uid == os.geteuid()


def is_unresponsive(error: OSError, pid: int) -> bool:
    """Whether an error in connecting to the socket of process ``pid`` means that the process is not accepting.

    Its queue of connections is then full, or will be. Linux reports a full queue as ``EAGAIN``. macOS reports
    ``ECONNREFUSED``, as it does for the socket file of a process that has ended.
    """
    if isinstance(error, ConnectionRefusedError):
        return is_process_stopped(pid)
    return isinstance(error, TimeoutError | BlockingIOError)


def private_socket() -> socket.socket:
    """A new socket for ``connect_privately``."""
    return open_socket(socket.AF_UNIX)


def connect_privately(connection: socket.socket, path: Path) -> None:
    """Connect to a socket of ``bind_privately``, without waiting until its process accepts. Raises ``OSError``."""
    with socket_path(path) as name:
        connection.connect(name)


async def authenticate(listener: socket.socket, connection: socket.socket) -> None:
    """Run the listener's handshake, which only Windows needs. A failure closes the socket, and raises ``OSError``."""


def private_transport_factory(loop: AbstractEventLoop) -> Callable[..., Any]:
    """The loop's equivalent of ``create_connection`` for a private socket that has been authenticated."""
    return loop.create_unix_connection


# -- files and their permissions ---------------------------------------------------------------------------------------


def open_private(path: Path | str, flags: int) -> int:
    """Like ``os.open``. The file is binary, and can be renamed while it is open. A new file is private to this user."""
    return os.open(path, flags, 0o600)


def make_private_directory(path: Path) -> None:
    """Create a directory whose contents only this user can reach. Raises ``OSError``."""
    path.mkdir(mode=0o700)


def set_mode(descriptor: int, mode: int) -> None:
    """Give a new file the permissions that the umask may have taken away."""
    os.fchmod(descriptor, mode)


def rename(source: Path, target: Path) -> None:
    """Rename, replacing a file or an empty directory. This is durable after ``sync_path`` of the target's parent."""
    source.rename(target)


def remove_file(path: Path) -> None:
    """Remove a file if it exists, even though another process may be reading it. Raises ``OSError``."""
    path.unlink(missing_ok=True)


def why_name_is_unusable(directory: Path, name: str) -> str:
    """Explain why the system cannot store a file of this name in the directory. Returns "" if it can."""
    return ""


def file_access(file: Path | int, status: os.stat_result) -> FileAccess:
    """Find out who can use a file, given its path or descriptor, and its status. Raises ``OSError``."""
    mode = stat.S_IMODE(status.st_mode)
    return FileAccess(
        other_owner="" if status.st_uid == os.geteuid() else _name_of_user(status.st_uid),
        is_private=not mode & 0o077,
        can_others_write=bool(mode & 0o022),
        permissions=f"mode {mode:04o}",
    )


def how_to_restrict(path: Path, mode: int) -> str:
    """The command that makes a file or directory private, quoted for a message."""
    return f"`chmod {mode:o} {path}`"


def user_name(*, is_effective: bool = False) -> str:
    """The user who has started this process, or with ``is_effective`` the user whose permissions it has."""
    return _name_of_user(os.geteuid() if is_effective else os.getuid())


def _name_of_user(uid: int) -> str:
    import pwd

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


# -- locks -------------------------------------------------------------------------------------------------------------


def lock_file(descriptor: int, *, is_shared: bool = False, waits: bool = False) -> None:
    """Lock a file until it is closed. Raises ``BlockingIOError`` if it is taken, unless the caller ``waits``."""
    import fcntl

    operation = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
    if not waits:
        operation |= fcntl.LOCK_NB
    fcntl.flock(descriptor, operation)


def unlock_file(descriptor: int) -> None:
    import fcntl

    fcntl.flock(descriptor, fcntl.LOCK_UN)


def lock_range(descriptor: int, start: int, length: int) -> bool:
    """Try to take a POSIX lock on some bytes of a file. Closing any descriptor of that file releases the lock."""
    import fcntl

    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, length, start)
    except BlockingIOError, PermissionError:
        return False
    return True


def try_lock(name: str) -> ExitStack | None:
    """Take a lock of this machine, which leaves no file behind. Returns None while another process holds it.

    Closing the result releases the lock, and so does the end of the process. Raises ``OSError``.
    """
    with ExitStack() as held:
        try:
            if has_abstract_sockets():
                # Only one socket at a time can be bound to a name, so the name serves as the lock.
                held.enter_context(open_socket(socket.AF_UNIX)).bind(abstract_address(name))
            else:
                _lock_temporary_file(name, held)
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EAGAIN):
                return None
            raise
        return held.pop_all()


def _lock_temporary_file(name: str, held: ExitStack) -> None:
    """Create and lock a temporary file. Closing ``held`` removes the file, and releases the lock."""
    import tempfile

    path = Path(tempfile.gettempdir(), name)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    held.callback(os.close, descriptor)
    lock_file(descriptor)
    # The previous holder may have removed the file after we opened it, and a third process may have locked a new one.
    if not os.fstat(descriptor).st_nlink:
        raise BlockingIOError(errno.EAGAIN, "another process now holds the lock")
    held.callback(path.unlink, missing_ok=True)


# -- files in memory ---------------------------------------------------------------------------------------------------

# Python lacks these names of Linux if it was built for an old C library, as conda-forge's is.
_F_ADD_SEALS = 1033
_F_GET_SEALS = 1034
_F_SEAL_SEAL = 1
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4
_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2


def open_memory_file() -> int:
    """Create a file in memory, and return its descriptor. It disappears when the last descriptor closes.

    Raises ``OSError``, also if the system has no such files.
    """
    create = c_function("memfd_create")
    if create is None:
        raise OSError(errno.ENOSYS, "the C library has no memfd_create")
    descriptor = int(create(b"zmesh", _MFD_CLOEXEC | _MFD_ALLOW_SEALING))
    if descriptor < 0:
        raise _c_error()
    return descriptor


def seal_size(descriptor: int) -> None:
    """Forbid every process to change the size of a file in memory."""
    import fcntl

    fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)


def cannot_shrink(descriptor: int) -> bool:
    import fcntl

    try:
        return bool(fcntl.fcntl(descriptor, _F_GET_SEALS) & _F_SEAL_SHRINK)
    except OSError:  # this is not shared memory, but perhaps a file
        return False


@contextmanager
def path_of_bytes(data: bytes) -> Iterator[str]:
    """A path at which this process can read the data. It may lead to the disk, so encrypt secrets first."""
    descriptor = -1
    if (PROC / "self/fd").is_dir():
        with suppress(OSError):
            descriptor = open_memory_file()
    if descriptor >= 0:
        with open(descriptor, "wb") as memory:
            memory.write(data)
            memory.flush()
            yield f"{PROC}/self/fd/{descriptor}"
    else:
        import tempfile

        with tempfile.NamedTemporaryFile(prefix="zmesh-") as file:
            file.write(data)
            file.flush()
            yield file.name


# -- disks -------------------------------------------------------------------------------------------------------------

_UNSUPPORTED: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)


def full_sync(descriptor: int) -> None:
    """Make a file or a directory outlast a power cut. The fsync of macOS leaves the data in the drive's cache."""
    import fcntl

    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # Network file systems may not support it.
                raise
    os.fsync(descriptor)


def sync_path(path: Path) -> None:
    """Write a file's contents, or a directory's renames, to the disk. Raises ``OSError``."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        full_sync(descriptor)
    finally:
        os.close(descriptor)


def disk_space(directory: Path) -> DiskSpace:
    disk = os.statvfs(directory)
    # Root may also use the file system's reserved blocks.
    free_blocks = disk.f_bfree if os.geteuid() == 0 else disk.f_bavail
    return DiskSpace(disk.f_blocks * disk.f_frsize, free_blocks * disk.f_frsize)


def allocate(descriptor: int, start: int, size: int) -> bool:
    """Take room on the disk without writing it. Returns False if the caller must write it. Raises ``OSError``."""
    if not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(descriptor, start, size)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def read_from_disk(descriptor: int) -> None:
    """Ask that the next reads of a synced file come from the disk, and not from the cache."""
    import fcntl

    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    elif hasattr(fcntl, "F_NOCACHE"):
        with suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_NOCACHE, 1)


# -- processes ---------------------------------------------------------------------------------------------------------

CAN_FORK: Final[bool] = True
# This means that there are signal masks, timer signals, and ``loop.add_signal_handler``.
HAS_POSIX_SIGNALS: Final[bool] = True
HANGUP: Final = signal.SIGHUP
register_at_fork: Final = os.register_at_fork

_FORKED_FLAG: Final = 0x40  # PF_FORKNOEXEC of Linux: the process runs no program of its own
_MACOS_SHORT_INFO: Final = 13  # PROC_PIDT_SHORTBSDINFO in sys/proc_info.h
_MACOS_STATUS_AND_FLAGS: Final = struct.Struct("=12xI16xI28x")  # These are two fields of ``struct proc_bsdshortinfo``.
_MACOS_STOPPED = 4  # SSTOP
_MACOS_HAS_EXECUTED = 0x4000  # PROC_FLAG_EXEC
# If no directory lists the open descriptors, this many are probed, which takes 20 ms.
MAX_PROBED_DESCRIPTORS: Final = 16_384
_RLIMIT_LOCKS: Final = 10  # Linux has not enforced this limit since version 2.4.25.
_PR_SET_CHILD_SUBREAPER: Final = 36


class _ProcessState(NamedTuple):
    is_stopped: bool
    is_forked: bool
    parent: int | None = None  # None for a zombie, and without ``/proc``


# These are positions in the result of ``_stat_fields``. proc(5) describes the fields.
_STAT_STATE: Final = 0
_STAT_PARENT: Final = 1
_STAT_FLAGS: Final = 6
_STAT_USER_AND_SYSTEM_TICKS: Final = slice(11, 13)
_STAT_START_TICKS: Final = 19


def _stat_fields(directory: Path) -> list[bytes]:
    """Read the ``stat`` file of a process or thread. Returns the fields after its name, which may contain spaces."""
    _, _, after_name = (directory / "stat").read_bytes().rpartition(b")")
    return after_name.split()


def _state_of(pid: int) -> _ProcessState | None:
    """Read a process's state from ``/proc``, or else from macOS. Returns None if neither knows the process."""
    with suppress(OSError, ValueError, IndexError):
        directory = PROC / ("self" if pid == os.getpid() else str(pid))
        fields = _stat_fields(directory)
        is_zombie = fields[_STAT_STATE] == b"Z"
        return _ProcessState(
            is_stopped=fields[_STAT_STATE] == b"T",
            is_forked=bool(int(fields[_STAT_FLAGS]) & _FORKED_FLAG),
            parent=None if is_zombie else int(fields[_STAT_PARENT]),
        )
    proc_pidinfo = c_function("proc_pidinfo")
    if proc_pidinfo is None:
        return None
    import ctypes

    answer = ctypes.create_string_buffer(_MACOS_STATUS_AND_FLAGS.size)
    if proc_pidinfo(pid, _MACOS_SHORT_INFO, ctypes.c_uint64(0), answer, len(answer)) != len(answer):
        return None
    status, flags = _MACOS_STATUS_AND_FLAGS.unpack(answer.raw)
    return _ProcessState(status == _MACOS_STOPPED, not flags & _MACOS_HAS_EXECUTED)


def is_forked() -> bool:
    """Whether this process is a copy of its parent, and runs no program of its own."""
    state = _state_of(os.getpid())
    return state.is_forked if state is not None else os.getpid() != _PID_AT_IMPORT


# A process counts as out of files if it has at most this many descriptors left.
_FEW_DESCRIPTORS: Final = 8


def is_process_stopped(pid: int) -> bool:
    """Whether a signal has stopped the process, as Ctrl-Z does. False if that cannot be seen from here."""
    state = _state_of(pid) if pid else None
    return state is not None and state.is_stopped


def is_process_out_of_files(pid: int) -> bool:
    """Whether a process of this user has used up nearly all its descriptors. False if the system does not tell."""
    with suppress(OSError, ValueError, IndexError):
        _, _, after_label = (PROC / f"{pid}/limits").read_text().partition("Max open files")
        limit = int(after_label.split()[0])
        return len(os.listdir(PROC / f"{pid}/fd")) >= limit - _FEW_DESCRIPTORS
    return False


def process_parents() -> dict[int, int]:
    """The parent of each running process. Empty if ``/proc`` is missing, or belongs to another namespace."""
    with suppress(OSError):
        if os.readlink(PROC / "self") == str(os.getpid()):
            states = {int(name): _state_of(int(name)) for name in os.listdir(PROC) if name.isdigit()}
            return {pid: state.parent for pid, state in states.items() if state and state.parent is not None}
    return {}


def process_age_s(pid: int) -> float:
    """For how long a process has run at least. Zero if the system does not tell."""
    with suppress(OSError):
        start_ticks = int(_stat_fields(PROC / str(pid))[_STAT_START_TICKS])
        seconds_since_boot = clock_with_sleep()
        # The start is known only in whole ticks. Round it up, so that the age is never too high.
        return seconds_since_boot() - (start_ticks + 1) / os.sysconf("SC_CLK_TCK")
    return 0.0


# -- descendants and signals -------------------------------------------------------------------------------------------


def adopt_orphans() -> None:
    """Become the parent of orphaned descendants, if the system allows it. The caller must then reap them."""
    prctl = c_function("prctl")
    if prctl is not None:
        prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def mark_descendants() -> int | None:
    """Mark this process and its future descendants, so that ``signal_marked`` can find them.

    The mark is a random value of an unused resource limit, which children inherit. Returns the mark, or None if the
    system does not support this.
    """
    # The mark is in the upper half of the range, far above any real limit that ``signal_marked`` could mistake for it.
    mark = sys.maxsize - int.from_bytes(os.urandom(8)) % (sys.maxsize // 2)
    with suppress(AttributeError, OSError, ValueError):
        resource.prlimit(0, _RLIMIT_LOCKS, (mark, resource.RLIM_INFINITY))
        return mark
    return None


def is_in_this_session(pid: int) -> bool:
    """Whether a process is running, and has not detached itself from this process's session."""
    return _is_in_session(pid, os.getsid(0))


def _is_in_session(pid: int, session: int) -> bool:
    """False if the process has ended."""
    try:
        return os.getsid(pid) == session
    except OSError:
        return False


def signal_marked(mark: int, session: int, signum: int, spared: int) -> bool:
    """Signal the processes of a session that have the mark of ``mark_descendants``. Returns whether there were any.

    The process with the id ``spared`` is skipped.
    """
    has_found = False
    for pid in sorted(process_parents().keys() - {spared}):
        with suppress(OSError):  # it has ended, or belongs to another user
            if _is_in_session(pid, session) and b" %d " % mark in (PROC / f"{pid}/limits").read_bytes():
                os.kill(pid, signum)
                has_found = True
    return has_found


def wait_for_signal(signums: Sequence[int]) -> tuple[int, bool]:
    """Wait for one of these blocked signals. Return its number, and whether the kernel sent it, as for Ctrl-C."""
    if not hasattr(signal, "sigwaitinfo"):
        return signal.sigwait(signums), False
    info = signal.sigwaitinfo(signums)
    return info.si_signo, info.si_code > 0


# -- CPU time and memory -----------------------------------------------------------------------------------------------


def run_queue_waits() -> tuple[float, int]:
    """For how many seconds, and how often, this thread has waited for a CPU. Zeros if the system does not tell."""
    try:
        descriptor = os.open(f"{PROC}/thread-self/schedstat", os.O_RDONLY)
        try:
            _, waited_ns, waits = os.read(descriptor, 128).split()
        finally:
            os.close(descriptor)
        return int(waited_ns) / 1e9, int(waits)
    except OSError, ValueError:
        return 0.0, 0


def runnable_threads_per_cpu() -> float:
    """How many threads of this machine are running or waiting for a CPU just now. Zero if the system does not tell."""
    try:
        with open(f"{PROC}/loadavg", "rb", buffering=0) as file:
            runnable, _, _ = file.read(128).split()[3].partition(b"/")
        return int(runnable) / (os.cpu_count() or 1)
    except OSError, ValueError, IndexError:
        return 0.0


def trim_heap() -> None:
    """Return the free pages of the heap to the system. Only glibc needs to be asked."""
    trim = c_function("malloc_trim")
    if trim is not None:
        trim(0)


def thread_cpu_ticks(pid: int) -> dict[int, int]:
    """The CPU time of each thread of a process by its id, in 1/100 s. Empty if the system does not tell."""
    ticks = {}
    with suppress(OSError):
        for thread in (PROC / f"{pid}/task").iterdir():
            ticks[int(thread.name)] = sum(map(int, _stat_fields(thread)[_STAT_USER_AND_SYSTEM_TICKS]))
    return ticks


def resident_bytes() -> int:
    """The physical memory that this process uses. Without ``/proc``, the most that it has ever used."""
    with suppress(OSError):
        return int((PROC / "self/statm").read_bytes().split()[1]) * resource.getpagesize()
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


# -- file descriptors --------------------------------------------------------------------------------------------------

CAN_RAISE_FILE_LIMIT: Final[bool] = True
# The hard limit of macOS is infinite, but the soft limit must not exceed OPEN_MAX.
UNLIMITED_FILES: Final = 10_240


def raise_file_limit() -> None:
    """Raise the limit of open files as far as the system allows. The default is often 1,024, and 256 on macOS."""
    # Each peer and each client needs descriptors.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = UNLIMITED_FILES if hard == resource.RLIM_INFINITY else hard
    if 0 <= soft < wanted:
        with suppress(ValueError, OSError):  # A sandbox may forbid it.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def file_limit() -> int:
    """How many files and connections this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft if soft >= 0 else UNLIMITED_FILES


def open_descriptors() -> list[int]:
    """The open descriptors of this process. Some may be closed again, such as the one that has listed them."""
    for directory in (PROC / "self/fd", "/dev/fd"):
        with suppress(OSError):
            return [int(name) for name in os.listdir(directory)]
    found = []
    for descriptor in range(min(os.sysconf("SC_OPEN_MAX"), MAX_PROBED_DESCRIPTORS)):
        with suppress(OSError):
            os.get_inheritable(descriptor)
            found.append(descriptor)
    return found


def replace_epoll(descriptor: int) -> None:
    """Replace an epoll instance that a forked child shares with its parent by an empty one. No kqueue is inherited."""
    if hasattr(select, "epoll"):
        with select.epoll() as empty:
            os.dup2(empty.fileno(), descriptor, inheritable=False)


def is_output_of_container(status: os.stat_result) -> bool:
    """Whether this file is the standard output of a container's first process."""
    try:
        return os.path.samestat(status, (PROC / "1/fd/1").stat())
    except OSError:
        return False


# -- the machine and its network ---------------------------------------------------------------------------------------

_ROUTE_CHANGES: Final = 0x1 | 0x10 | 0x100  # RTMGRP_LINK, RTMGRP_IPV4_IFADDR and RTMGRP_IPV6_IFADDR
_UUID_BYTES: Final = 37


def clock_with_sleep() -> Callable[[], float]:
    """A monotonic clock that counts the time in which the machine sleeps, as ``time.monotonic`` does not."""
    clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # macOS counts sleep in the latter
    return partial(time.clock_gettime, clock)


def boot_identity() -> bytes:
    """An id that is equal for processes that share a loopback interface, until the next boot. Empty if unknown."""
    with suppress(OSError):
        namespace = (PROC / "self/ns/net").stat()
        boot = (PROC / "sys/kernel/random/boot_id").read_bytes().strip()
        return b"%s %d %d" % (boot, namespace.st_dev, namespace.st_ino)
    sysctlbyname = c_function("sysctlbyname")
    if sysctlbyname is None:
        return b""
    import ctypes

    answer = ctypes.create_string_buffer(_UUID_BYTES)
    size = ctypes.c_size_t(_UUID_BYTES)
    has_failed = sysctlbyname(b"kern.bootsessionuuid", answer, ctypes.byref(size), None, ctypes.c_size_t(0))
    return b"" if has_failed else answer.value


def interface_change_socket() -> socket.socket | None:
    """A non-blocking socket that becomes readable when a link or an address changes. None where one must poll."""
    if not hasattr(socket, "AF_NETLINK"):
        return None
    with ExitStack() as stack, suppress(OSError):  # some sandboxes refuse it
        notifications = stack.enter_context(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE))
        notifications.setblocking(False)
        notifications.bind((0, _ROUTE_CHANGES))
        stack.pop_all()
        return notifications
    return None


# Python ignores SIGPIPE by default. This flag for ``send`` protects a program that has changed that.
NO_SIGPIPE: Final = getattr(socket, "MSG_NOSIGNAL", 0)

ADDRESS_COMMAND: Final = "`ip address`, or `ifconfig` on a Mac"
# This tells the user how to lift a restriction by which the system hides other machines. Linux has none by default.
DISCOVERY_ADVICE: Final = (
    "allow your terminal in System Settings > Privacy & Security > Local Network" if sys.platform == "darwin" else ""
)
