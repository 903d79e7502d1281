"""The ways of ``zmesh/base/system/posix.py`` that Linux does not take.

Functions of macOS's C library are written out.
"""

import ctypes
import errno
import fcntl
import os
import resource
import select
import socket
import ssl
import struct
import tempfile
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from zmesh.base.sqlite.files import SETTINGS, connect
from zmesh.base.system import READABLE, WRITABLE, PeerProcess, raise_file_limit
from zmesh.base.system import posix as system
from zmesh.base.system.network_interfaces import LOOPBACK, POINT_TO_POINT, InterfaceAddress
from zmesh.registry.discovery import addresses
from zmesh.transport.tls import ListenerContext


@pytest.fixture
def library(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, object]:
    """A system without Linux's names and ``/proc``. The result is its C library, which is empty."""
    functions: dict[str, object] = {}
    monkeypatch.setattr(system, "c_function", functions.get)
    monkeypatch.setattr(system, "PROC", tmp_path / "no proc")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for module, name in ((socket, "SO_PEERCRED"), (select, "epoll"), (os, "O_PATH")):
        monkeypatch.delattr(module, name)
    return functions


@pytest.mark.parametrize("has_epoll", [True, False])
def test_both_polls_report_the_same(monkeypatch: pytest.MonkeyPatch, has_epoll: bool) -> None:
    if not has_epoll:
        monkeypatch.delattr(select, "epoll")
    one, other = socket.socketpair()
    with one, other, closing(system.new_poll()) as poll:
        poll.register(one.fileno(), READABLE)
        assert poll.poll(0, 8) == []
        other.send(b"x")
        for events in (READABLE | WRITABLE, 0, WRITABLE, READABLE, 0):
            poll.unregister(one.fileno())
            poll.register(one.fileno(), events)
            assert poll.poll(0, 8) == ([(one.fileno(), events)] if events else [])
        poll.unregister(one.fileno())


def test_another_user_is_named_by_getpeereid(library: dict[str, object]) -> None:
    @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, *[ctypes.POINTER(ctypes.c_uint32)] * 2)
    def getpeereid(descriptor, user, group):
        user[0], group[0] = 501, 20
        return 0 if descriptor == 3 else -1

    library["getpeereid"] = getpeereid
    assert PeerProcess.of(SimpleNamespace(fileno=lambda: 3, getsockopt=lambda *_: 77)) == (77, 501)
    assert PeerProcess.of(SimpleNamespace(fileno=lambda: 4)).uid != os.geteuid()


def test_without_names_of_peers_a_socket_needs_a_private_directory(library: dict[str, object], tmp_path: Path) -> None:
    directory = tmp_path / ("long " * 30)
    directory.mkdir(0o700)
    with socket.socket(socket.AF_UNIX) as listener, system.socket_path(directory / "door") as path:
        assert len(path) <= system.MAX_SOCKET_PATH_BYTES
        listener.bind(path)
    assert (directory / "door").is_socket()
    assert not Path(path).parent.parent.exists()
    directory.chmod(0o710)
    with pytest.raises(PermissionError), system.socket_path(directory / "door"):
        pass


def test_a_lock_has_one_holder_and_leaves_no_file(library: dict[str, object], tmp_path: Path) -> None:
    for _ in range(2):
        with system.try_lock("turn"):
            assert system.try_lock("turn") is None
    assert list(tmp_path.iterdir()) == []


def test_the_key_for_tls_reaches_the_disk_only_encrypted(library, monkeypatch, tmp_path: Path) -> None:
    load, seen = ssl.SSLContext.load_cert_chain, []

    def watched(context: ssl.SSLContext, path: str, password: bytes) -> None:
        seen.append((Path(path).stat().st_mode & 0o777, Path(path).read_bytes().splitlines()[0]))
        load(context, path, password=password)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", watched)
    ListenerContext()
    assert seen == [(0o600, b"-----BEGIN ENCRYPTED PRIVATE KEY-----")]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("refusal", "calls"), [(0, [51]), (errno.ENOTSUP, [51, "fsync"]), (errno.EIO, [51, "raised"])])
def test_a_sync_is_full_wherever_the_file_system_can(monkeypatch, refusal: int, calls: list[object]) -> None:
    made: list[object] = []

    def control(_descriptor: int, command: int) -> None:
        made.append(command)
        if refusal:
            raise OSError(refusal, "refused")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: made.append("fsync"))
    try:
        system.full_sync(3)
    except OSError:
        made.append("raised")
    assert made == calls


def test_sqlite_is_asked_for_full_syncs(tmp_path: Path) -> None:
    with closing(connect(tmp_path / "journal")) as connection:
        for statement in SETTINGS:
            connection.execute(statement)
        assert connection.execute("PRAGMA fullfsync").fetchone() == (1,)


@pytest.mark.parametrize(("status", "flags", "expected"), [(2, 0x4010, False), (4, 0x10, True)])
def test_macos_reports_stopped_and_forked_processes(library, status: int, flags: int, expected: bool) -> None:
    @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_uint64, ctypes.c_void_p, ctypes.c_int)
    def proc_pidinfo(pid, _flavour, _argument, answer, _size):
        ctypes.memmove(answer, struct.pack("=4I16s8I", pid, 1, pid, status, b"python", flags, *[501] * 7), 64)
        return 64

    library["proc_pidinfo"] = proc_pidinfo
    assert (system.is_process_stopped(77), system.is_forked()) == (expected, expected)


def test_programs_of_one_machine_agree_on_its_id_without_proc(library: dict[str, object], monkeypatch) -> None:
    @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, *[ctypes.c_void_p] * 3, ctypes.c_size_t)
    def sysctlbyname(name, answer, *_):
        ctypes.memmove(answer, b"A" * 36 + b"\0", 37)
        return 0 if name == b"kern.bootsessionuuid" else -1

    here = addresses.read_machine_id()
    assert addresses.read_machine_id() == here
    monkeypatch.setattr(addresses, "usable_addresses", lambda: ["203.0.113.9"])
    assert addresses.read_machine_id() != here
    library["sysctlbyname"] = sysctlbyname
    assert system.boot_identity() == b"A" * 36


def test_the_addresses_of_a_mac_are_understood() -> None:
    found = [("fe80::1", "lo0", LOOPBACK), ("fe80::2", "utun0", POINT_TO_POINT), ("fe80::3", "awdl0", 0)]
    useful = [("::1", "lo0", LOOPBACK), ("100.64.0.1", "utun3", POINT_TO_POINT), ("fe80::4", "en0", 0)]
    listed = [InterfaceAddress(host, name, flags=flags) for host, name, flags in found + useful]
    assert [each.host for each in listed if not each.leads_nowhere] == [host for host, _, _ in useful]


def test_an_infinite_limit_of_files_becomes_one_that_macos_accepts(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: asked.append(limits))
    raise_file_limit()
    assert asked == [(10_240, resource.RLIM_INFINITY)]
