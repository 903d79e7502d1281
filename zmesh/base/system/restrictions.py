"""What a sandbox or a limit denies to this process, as the hardening of a systemd unit does.

libzmq aborts the process if it cannot start a thread, create a poller, set a thread's scheduling policy or list the
network interfaces. So the ``check_`` functions make the same system calls first, and raise ``ConfigurationError`` with
a sentence that names the missing right. ``explaining_restrictions`` does the same for the errors of Python's own calls.
"""

from __future__ import annotations

import errno
import os
import select
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from zmesh.base.process.open_files import SPARE_FILES, is_caused_by_file_limit, is_near_file_limit, too_many_files
from zmesh.base.system import DENIED_ERRORS, MissingRight, open_socket
from zmesh.errors import ConfigurationError, NetworkError

# Each thread of libzmq has a mailbox and a poller. They take up to three descriptors, and the context has its own.
FILES_PER_THREAD: Final = 4
# Others may start threads between the check and libzmq's start. The context's user needs some too.
SPARE_THREADS: Final = 2
# A thread counts towards the limit for a moment after ``join`` has returned. The wait for that is bounded.
THREAD_EXIT_TIMEOUT_S: Final = 1.0
THREAD_EXIT_POLL_S: Final = 0.0001
TOO_MANY_TASKS: Final = (
    "this process cannot start another thread or process: raise its limit of tasks (TasksMax or LimitNPROC in a "
    "systemd unit, or the container's pids limit)"
)


@contextmanager
def explaining_restrictions() -> Iterator[None]:
    """Replace an error that a restriction has caused with a ``ConfigurationError`` that names the restriction."""
    try:
        yield
    except NetworkError:
        raise
    except Exception as error:
        sentence = describe_restriction(error)
        if not sentence:
            raise
        raise ConfigurationError(sentence) from error


def describe_restriction(error: BaseException) -> str:
    """Name the restriction that has caused an error, with the remedy. Returns "" for any other error."""
    if isinstance(error, ExceptionGroup):
        return next(filter(None, map(describe_restriction, error.exceptions)), "")
    if isinstance(error, MissingRight):
        return str(error)
    if is_caused_by_file_limit(error):
        return too_many_files()
    if is_caused_by_task_limit(error):
        return TOO_MANY_TASKS
    return ""


# -- limits of files and tasks -----------------------------------------------------------------------------------------


def is_caused_by_task_limit(error: BaseException) -> bool:
    """Whether the error says that no thread can be started. Python has no class or number for that."""
    return isinstance(error, RuntimeError) and str(error) == "can't start new thread"


def check_headroom(*, files: int, threads: int = 0) -> None:
    """Check that this process could open this many more files, and start this many more threads."""
    if is_near_file_limit(files):
        raise ConfigurationError(too_many_files())
    with explaining_restrictions(), suppress(PythonFinalizationError):
        _try_threads(threads)


def _try_threads(count: int) -> None:
    """Run this many threads at once, and wait until they have ended. Raises ``RuntimeError`` at the limit."""
    gate = threading.Lock()

    def pass_gate() -> None:
        with gate:
            pass

    threads = [threading.Thread(target=pass_gate, name="zmesh-probe", daemon=True) for _ in range(count)]
    try:
        with gate:
            for thread in threads:
                thread.start()
    finally:
        for thread in filter(threading.Thread.is_alive, threads):
            thread.join()
        for thread in threads:
            _wait_until_released(thread)


def _wait_until_released(thread: threading.Thread) -> None:
    # Under gevent, a thread is only a greenlet of the current one.
    if sys.platform != "linux" or thread.native_id in (None, threading.get_native_id()):
        return
    deadline = time.monotonic() + THREAD_EXIT_TIMEOUT_S
    while os.path.exists(f"/proc/self/task/{thread.native_id}") and time.monotonic() < deadline:
        time.sleep(THREAD_EXIT_POLL_S)


@contextmanager
def starting_process() -> Iterator[None]:
    """Wrap a fork. Raises ``MissingRight`` at the limit of tasks, which the system reports only as "try again"."""
    try:
        yield
    except BlockingIOError as error:
        raise MissingRight(error.errno, TOO_MANY_TASKS) from None


# -- sockets -----------------------------------------------------------------------------------------------------------


def is_family_allowed(family: socket.AddressFamily) -> bool:
    """Whether this process may open sockets of an address family, and the system has that family."""
    try:
        open_socket(family).close()
    except OSError as error:
        return not isinstance(error, MissingRight)
    return True


def check_can_connect(host: str, *, is_dual_stack: bool) -> None:
    """Check the address family of a TCP socket. A dual-stack socket reaches IPv4 addresses through AF_INET6."""
    uses_ipv6 = ":" in host or (is_dual_stack and is_family_allowed(socket.AF_INET6))
    with explaining_restrictions():
        open_socket(socket.AF_INET6 if uses_ipv6 else socket.AF_INET).close()


def check_can_bind(host: str, *, is_dual_stack: bool) -> None:
    """Check that libzmq can bind a TCP socket. It lists the interfaces for every host but "*", even a numeric one."""
    check_can_connect(host, is_dual_stack=is_dual_stack)
    if host != "*":
        with explaining_restrictions():
            require_interface_list()


def require_interface_list() -> None:
    """Raise ``OSError`` if the interfaces cannot be listed: ``MissingRight``, unless no descriptor is free."""
    if sys.platform != "linux":
        return
    try:
        # This uses a netlink socket as getifaddrs(3) does, and needs no import.
        socket.if_nameindex()
    except OSError as error:
        if error.errno in DENIED_ERRORS:
            raise MissingRight.to_family(error.errno, "AF_NETLINK", " to list the network interfaces") from None
        # libzmq tolerates the other errors, which mean that the kernel lacks the feature.
        if is_caused_by_file_limit(error):
            raise


# -- ZeroMQ's contexts -------------------------------------------------------------------------------------------------


def check_can_start_context(io_threads: int = 1) -> None:
    """Check that libzmq can create a context, and start its threads, which it does for the first socket."""
    # One more thread closes sockets.
    threads = io_threads + 1
    check_headroom(files=SPARE_FILES + FILES_PER_THREAD * threads, threads=threads + SPARE_THREADS)
    with explaining_restrictions():
        for name, call in _system_calls_of_context().items():
            _check_system_call(name, call)


def _system_calls_of_context() -> dict[str, Callable[[], object]]:
    """Harmless uses of the calls that libzmq asserts, by their names in a filter. gevent removes ``select.epoll``."""
    calls: dict[str, Callable[[], object]] = {}
    if sys.platform == "linux":
        calls["sched_setscheduler"] = lambda: os.sched_setscheduler(0, os.sched_getscheduler(0), os.sched_getparam(0))
        if hasattr(os, "eventfd"):
            calls["eventfd2"] = lambda: os.close(os.eventfd(0))
        if hasattr(select, "epoll"):
            calls["epoll_create1"] = lambda: select.epoll().close()
    return calls


def _check_system_call(name: str, call: Callable[[], object]) -> None:
    try:
        call()
    except PermissionError:
        raise ConfigurationError(
            f"this process may not use the system call {name}, which ZeroMQ needs: allow it (SystemCallFilter={name} "
            "as the last such line of a systemd unit)"
        ) from None
    except OSError as error:
        # The C library musl does not implement sched_setscheduler, although libzmq's equivalent works.
        if error.errno != errno.ENOSYS:
            raise
