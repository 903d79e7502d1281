"""A test that leaves anything open fails: ZeroMQ contexts, threads, tasks, file descriptors, child processes.

A user would meet such a leak after joining and leaving a thousand times. Threads and child processes that are about to
end have ``GRACE_S`` for it.
"""

from __future__ import annotations

import asyncio
import asyncio.runners
import gc
import os
import signal
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import uvloop
import zmq
from hypothesis import HealthCheck, settings
from zmq.utils import garbage

from perf.harness.servers import release_ports
from tests.runner.durations import LIMIT, limits_of, read_slow_tests
from tests.runner.selection import name_of, only_computes, tiers_of
from zmesh.base.process.forks import direct_descriptors, locked_descriptors
from zmesh.registry.protocol import view
from zmesh.testing.plugin import local_mesh  # noqa: F401  # a fixture

pytest_plugins = [
    "tests.runner.durations",
    "tests.runner.plain_pytest",
    "tests.support.directories",
    "tests.support.namespaces",
    "tests.support.routers",
    "tests.support.strangers",
    "tests.support.wakes",
]

GRACE_S = 5.0
POLL_S = 0.01
HAS_PROC = Path("/proc/self").exists()  # Without it, as on macOS, leaked descriptors and processes go unnoticed.
NEED_ROOT = {"namespaces", "small_disk"}  # fixtures
WATCHED_FILES = ("socket:", "pipe:", "anon_inode:")  # plus regular files below the test's own directory
# Starlette reads files in AnyIO's pool, which belongs to the process and keeps its idle threads for 10 s.
POOLED_THREAD = "AnyIO worker thread"

# The programs under test inherit both: a shell that runs the tests in the background has them ignore SIGINT, and with
# this variable each of hundreds of processes would compile again what it imports.
signal.signal(signal.SIGINT, signal.default_int_handler)
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
for name in [name for name in os.environ if name.startswith("ZMESH_")]:  # what whoever runs the tests has set for nodes
    del os.environ[name]
if transport := os.environ.get("TEST_TRANSPORT"):  # the nodes then communicate as if each had its own machine
    os.environ |= {"ZMESH_TRANSPORT": transport, "ZMESH_UNIX_SOCKETS": "no"}

settings.register_profile(
    "any machine",
    settings(),
    deadline=None,
    derandomize=True,
    max_examples=40,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("any machine")

_contexts: weakref.WeakSet[zmq.Context[zmq.Socket[bytes]]] = weakref.WeakSet()
_abandoned_tasks: list[str] = []


def _remember_contexts() -> None:
    original = zmq.Context.__init__

    def remembering(self: zmq.Context[zmq.Socket[bytes]], *args: object, **kwargs: object) -> None:
        original(self, *args, **kwargs)
        _contexts.add(self)

    zmq.Context.__init__ = remembering


def _remember_abandoned_tasks() -> None:
    """``asyncio.run`` silently cancels the tasks that are left over: note them first."""
    original: Callable[[asyncio.AbstractEventLoop], None] = asyncio.runners._cancel_all_tasks

    def remembering(loop: asyncio.AbstractEventLoop) -> None:
        _abandoned_tasks.extend(repr(task) for task in asyncio.all_tasks(loop))
        original(loop)

    asyncio.runners._cancel_all_tasks = remembering


def _open_what_a_process_opens_once() -> None:
    """libuv makes a pipe for its first loop, and pyzmq a thread for the first message sent without a copy."""
    uvloop.new_event_loop().close()
    garbage.gc.start()
    assert garbage.gc._push_socket is not None  # made by being asked for


_open_what_a_process_opens_once()
_remember_contexts()
_remember_abandoned_tasks()


@pytest.hookimpl(tryfirst=True)  # before ``-m`` chooses
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    slow_names = set(read_slow_tests())
    for item in items:
        if only_computes(item.path):
            item.add_marker("computes")
        if NEED_ROOT.intersection(item.fixturenames):
            item.add_marker("system")
        if item.get_closest_marker("sweep") and any(item.callspec.indices.values()):
            item.add_marker("slow")
        if name_of(item) in slow_names:
            item.add_marker("slow")
    for item, tier in zip(items, tiers_of(items, transport), strict=True):
        item.add_marker(tier)
    for item, limit_s in zip(items, limits_of(items, slow_names), strict=True):
        item.stash[LIMIT] = limit_s


@pytest.hookimpl(wrapper=True)
def pytest_report_to_serializable():
    """Some tests log half of a surrogate pair, and a worker of pytest-xdist dies when it has to send one."""
    return _encodable((yield))


def _encodable(value):
    if type(value) is str:
        return value.encode(errors="backslashreplace").decode()
    if type(value) is dict:
        return {key: _encodable(each) for key, each in value.items()}
    return type(value)(map(_encodable, value)) if type(value) in (list, tuple) else value


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Importing the tests creates millions of objects that stay alive. Searching them for garbage only takes time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_finish() -> None:
    """Most tests collect garbage at their end, which need not look through all that has been imported each time."""
    gc.collect()
    gc.freeze()


def _open_files() -> set[tuple[str, str]]:
    found = set()
    for entry in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{entry}")
        except FileNotFoundError:  # the descriptor of the listing itself
            continue
        if target.startswith(WATCHED_FILES) or "pytest-of-" in target:
            found.add((entry, target))
    return found


def _children() -> set[str]:
    found: set[str] = set()
    for task in os.listdir("/proc/self/task"):
        with suppress(FileNotFoundError, ProcessLookupError):  # a thread that ended meanwhile has no children
            found.update(Path(f"/proc/self/task/{task}/children").read_text(encoding="ascii").split())
    return found


class _OpenResources:
    """What is open now."""

    def __init__(self) -> None:
        self.files = _open_files() if HAS_PROC else set()
        self.threads = {thread for thread in threading.enumerate() if thread.name != POOLED_THREAD}
        self.children = _children() if HAS_PROC else set()
        self.contexts = {context for context in _contexts if not context.closed}
        self.registered = direct_descriptors | locked_descriptors  # a forked child loses whatever has these numbers

    def opened_since(self, before: _OpenResources) -> list[str]:
        return [
            *(f"thread {thread.name}" for thread in self.threads - before.threads),
            *(f"child process {pid}" for pid in sorted(self.children - before.children)),
            *(f"{context!r} not terminated" for context in self.contexts - before.contexts),
            *(f"file descriptor {number} -> {target}" for number, target in sorted(self.files - before.files)),
            *(f"descriptor {number} in zmesh.base.process.forks" for number in self.registered - before.registered),
        ]


@pytest.fixture
def single_ring(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Membership has one ring, so a broadcast takes several hops. No cached position reaches another test."""
    view.ring_positions.cache_clear()
    monkeypatch.setattr(view, "RINGS", 1)
    yield
    view.ring_positions.cache_clear()


@pytest.fixture(autouse=True)
def nothing_left_open() -> Iterator[None]:
    before = _OpenResources()
    _abandoned_tasks.clear()
    yield
    release_ports()
    leaks = _OpenResources().opened_since(before)
    deadline = time.monotonic() + GRACE_S
    while leaks and time.monotonic() < deadline:
        gc.collect()
        time.sleep(POLL_S)
        leaks = _OpenResources().opened_since(before)
    leaks += [f"task {task}" for task in _abandoned_tasks]
    if leaks:
        pytest.fail("the test left open:\n  " + "\n  ".join(leaks), pytrace=False)
