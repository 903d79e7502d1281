"""Makes a Python on Linux lack what the Python of macOS lacks. Python runs this at its start: see ``on_a_mac``."""

import ctypes.util  # noqa: F401  # On macOS, it would load functions that Linux lacks.
import errno
import fcntl
import os
import resource
import select
import selectors
import signal
import socket
import sys
import sysconfig
import tempfile
import time
import types

# By module: the beginnings of the names that typeshed does not list for macOS.
MISSING = {
    select: "epoll EPOLL POLLRDHUP POLLMSG",
    socket: "SOCK_NONBLOCK SOCK_CLOEXEC AF_NETLINK NETLINK_ AF_PACKET SO_PEER SO_PASS SO_DOMAIN SO_PROTOCOL SO_MARK "
    "SO_PRIORITY SO_BINDTO SO_INCOMING SCM_CREDENTIALS TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_CORK TCP_QUICKACK "
    "TCP_DEFER TCP_SYNCNT TCP_CONGESTION MSG_MORE MSG_ERRQUEUE MSG_CMSG_CLOEXEC MSG_CONFIRM MSG_FASTOPEN",
    os: "O_PATH O_TMPFILE O_NOATIME memfd_create MFD_ eventfd EFD_ timerfd pidfd_open pipe2 splice copy_file_range "
    "fdatasync posix_fallocate posix_fadvise POSIX_FADV sched_getaffinity sched_setaffinity sched_setscheduler "
    "getrandom getxattr setxattr listxattr getresuid setns unshare",
    fcntl: "F_ADD_SEALS F_GET_SEALS F_SEAL_ F_SETPIPE_SZ F_GETPIPE_SZ",
    resource: "prlimit RUSAGE_THREAD",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal SIGRTM",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
MISSING_IN_C = ("memfd_create", "malloc_trim", "mallopt", "prctl", "eventfd", "epoll_create1")
SOCKET_PATH_BYTES = 103


def take_names_away():
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    fcntl.F_FULLFSYNC = 51  # which Linux refuses, as some file systems of a Mac do
    for module, beginnings in MISSING.items():
        for name in [name for name in vars(module) if name.startswith(tuple(beginnings.split()))]:
            delattr(module, name)
    socket.__all__ = [name for name in socket.__all__ if hasattr(socket, name)]  # gevent copies these
    tempfile._O_TMPFILE_WORKS = False  # ctypes.util has imported it while the flag still existed
    os.process_cpu_count = os.cpu_count
    selectors.DefaultSelector = selectors.PollSelector
    sysconfig.get_config_vars()  # it finds its data by the platform's name
    sys.modules["_scproxy"] = types.SimpleNamespace(_get_proxies=dict, _get_proxy_settings=dict)  # for urllib
    sys.platform = "darwin"


def refuse(event, arguments):
    """Fail where the kernel or the C library of macOS would."""
    if event == "socket.__new__" and arguments[1:3] == (socket.AF_UNIX, socket.SOCK_SEQPACKET):
        raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))
    if event in ("socket.bind", "socket.connect") and isinstance(arguments[1], str | bytes):
        path = os.fsencode(arguments[1])
        if len(path) > SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long")
        if path.startswith(b"\0"):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    if event == "socket.bind" and arguments[0].family == socket.AF_INET:
        host = arguments[1][0]
        if host.startswith("127.") and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
    if event == "ctypes.dlsym" and arguments[1] in MISSING_IN_C:
        raise AttributeError(f"symbol not found: {arguments[1]}")


if sys.platform != "darwin":
    take_names_away()
    sys.addaudithook(refuse)
