"""Stubs for the functions of ``posix.py`` that have no equivalent on Windows.

Each stub raises an error, does nothing, or returns the value by which the POSIX function says "unknown".
"""

from __future__ import annotations

import errno
import os
import socket
from typing import Any, Final, NoReturn

from zmesh.base.system.common import TcpCounters

CAN_FORK: Final = False
CAN_RAISE_FILE_LIMIT: Final = False
HAS_POSIX_SIGNALS: Final = False
HAS_UNIX_SOCKETS: Final = False
# The C runtime has this many file descriptors. Sockets do not use any.
_MAX_DESCRIPTORS: Final = 8192


def _refuse(*arguments: object, **options: object) -> NoReturn:
    raise OSError(errno.ENOSYS, "this feature is not available on Windows")


def _ignore(*arguments: object, **options: object) -> None:
    pass


# Callers reach these only if ``has_abstract_sockets`` or one of the constants above is true.
abstract_address = _refuse
adopt_orphans = _refuse
cannot_shrink = _refuse
lock_range = _refuse
open_memory_file = _refuse
packet_socket = _refuse
resident_bytes = _refuse
seal_size = _refuse
signal_marked = _refuse
socket_path = _refuse
thread_cpu_ticks = _refuse
wait_for_input = _refuse
wait_for_signal = _refuse

# These are optimizations, or prepare for something that cannot happen on Windows.
drop_connection_requests = _ignore
limit_probe_interval = _ignore
raise_file_limit = _ignore
read_from_disk = _ignore  # On POSIX, this only asks that later reads bypass the cache.
register_at_fork = _ignore
replace_epoll = _ignore
set_mode = _ignore
trim_heap = _ignore


def file_limit() -> int:
    return _MAX_DESCRIPTORS


def has_abstract_sockets() -> bool:
    return False


class _UnknownPeer:
    """The stub of ``PeerProcess``. A loopback connection does not tell which process is at its other end."""

    pid = 0
    uid = -1

    @classmethod
    def of(cls, connection: Any) -> _UnknownPeer:
        return cls()


PeerProcess = _UnknownPeer


def tcp_counters(connection: Any) -> TcpCounters | None:
    return None


def reports_unanswered_probes() -> bool:
    return False


def interface_change_socket() -> socket.socket | None:
    return None


def runnable_threads_per_cpu() -> float:
    return 0.0


def run_queue_waits() -> tuple[float, int]:
    return 0.0, 0


def is_forked() -> bool:
    return False


def is_process_stopped(pid: int) -> bool:
    return False


def is_process_out_of_files(pid: int) -> bool:
    return False


def process_parents() -> dict[int, int]:
    return {}


def process_age_s(pid: int) -> float:
    return 0.0


def is_in_this_session(pid: int) -> bool:
    return True


def open_descriptors() -> list[int]:
    return []


def is_output_of_container(status: os.stat_result) -> bool:
    return False
