"""Checks the safety of zmesh's files and local sockets with the Windows API. Run it with a Python for Windows.

It uses unittest, so that it needs no package besides zmesh.
"""

# ruff: noqa: PT027

import asyncio
import ctypes
import os
import socket
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import zmesh
from zmesh.base import system
from zmesh.base.model import now_ms
from zmesh.base.system.borrowed_sockets import borrow_socket, duplicate_socket
from zmesh.base.system.windows.api import advapi32, check, kernel32
from zmesh.errors import KeystoreError
from zmesh.node.clients.server import accepting_clients
from zmesh.node.files.backup import back_up_machine
from zmesh.security.crypto.keys import FileLock, read_private, write_private
from zmesh.security.keystore import Keystore
from zmesh.tools.cli import main
from zmesh.tools.node_agents import load_definitions

DACL_SECURITY_INFORMATION = 4
MOVEFILE_WRITE_THROUGH = 8


def is_private(path):
    return system.file_access(path, path.stat()).is_private


def open_to_everyone(path):
    security = ctypes.c_void_p()
    convert = advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW
    check(convert("D:(A;OICI;FA;;;WD)", 1, ctypes.byref(security), None))
    check(advapi32.SetFileSecurityW(str(path), DACL_SECURITY_INFORMATION, security))


class Safety(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        self.public = Path(self.enterContext(tempfile.TemporaryDirectory()))
        open_to_everyone(self.public)
        self.home = self.public / "home"
        self.keystore = Keystore(self.home, "default")

    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)

    async def join(self, name):
        config = zmesh.NetworkConfig(home=self.home, node_id=name, mdns=False, listen="127.0.0.1:0")
        network = zmesh.AgentNetwork(config)
        await network.join_network([])
        self.addAsyncCleanup(network.leave_network)
        return network

    async def test_keys_secrets_and_backups_are_private_in_a_public_directory(self):
        assert not is_private(self.public)
        backup = self.public / "backup"
        restored = self.public / "restored"
        network = await self.join("desk")
        async with accepting_clients(network):
            await asyncio.to_thread(back_up_machine, self.home, "default", backup, 60)
            node = self.home / "default/nodes/desk"
            for path in (self.home, node, node / "clients", node / "files", backup, *self.home.rglob("*.msgpack")):
                assert is_private(path), path
        await network.leave_network()
        assert await asyncio.to_thread(main, ["restore", str(backup), "--home", str(restored)]) == 0
        assert is_private(restored / "default/authority/key.msgpack")
        assert not (restored / "default/nodes/desk/files").exists()

    def test_home_that_others_can_change_is_refused(self):
        with self.assertRaisesRegex(KeystoreError, "accessible to other users.*icacls"):
            Keystore(self.public, "default").ensure(now_ms())

    def test_key_that_others_can_read_is_refused(self):
        self.keystore.ensure(now_ms())
        open_to_everyone(self.home / "default/authority/key.msgpack")
        with self.assertRaisesRegex(KeystoreError, r"key\.msgpack is accessible to other users.*icacls"):
            self.keystore.authority()

    async def test_reserved_and_colliding_names_are_refused(self):
        with self.assertRaisesRegex(KeystoreError, "reserves it"):
            Keystore(self.home, "nul")
        with self.assertRaisesRegex(KeystoreError, "reserves it"):
            self.keystore.to_enrol("com1")
        await self.join("desk")
        for name in ("con", "Desk", "desk."):
            with self.assertRaisesRegex(KeystoreError, "because Windows .*: choose another name"):
                await self.join(name)

    async def test_node_serves_no_connection_without_the_secret(self):
        async with accepting_clients(await self.join("desk")):
            for name in ("clients", "files"):
                port = int.from_bytes((self.home / "default/nodes/desk" / name).read_bytes()[:2])
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(bytes(64))
                # The node sends only its own part of the handshake, and then closes the connection.
                assert len(await reader.read()) == 64
                writer.close()

    def test_client_dials_neither_a_dead_listener_nor_one_with_an_exposed_secret(self):
        path = self.public / "socket"
        with system.bind_privately(path) as listener:
            address = listener.getsockname()
        connection = self.enterContext(system.private_socket())
        with socket.create_server(address), self.assertRaises(ConnectionRefusedError):
            system.connect_privately(connection, path)
        with system.bind_privately(path):
            open_to_everyone(path)
            with self.assertRaises(PermissionError):
                system.connect_privately(connection, path)

    def test_rename_is_written_through_and_outlasts_a_reader(self):
        path = self.public / "key"
        write_private(path, b"old")
        move = kernel32.MoveFileExW
        attempts = []
        with path.open("rb") as reader:

            def move_after_first_failure(source, target, flags):
                if attempts:
                    reader.close()
                attempts.append(flags & MOVEFILE_WRITE_THROUGH)
                return move(source, target, flags)

            with mock.patch.object(kernel32, "MoveFileExW", move_after_first_failure):
                write_private(path, b"\n\x1a\r\n")
        assert len(attempts) > 1
        assert all(attempts)
        assert read_private(path) == path.read_bytes() == b"\n\x1a\r\n"

    def test_locks_have_one_holder(self):
        for _ in range(2):
            lock = FileLock(self.public / "lock")
            assert lock.try_acquire()
            assert not FileLock(self.public / "lock").try_acquire()
            lock.release()
            with system.try_lock(f"zmesh-test-{os.getpid()}"):
                assert system.try_lock(f"zmesh-test-{os.getpid()}") is None

    def test_borrowed_socket_keeps_its_mode_and_stays_open(self):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self.addCleanup(socket.setdefaulttimeout, None)
            socket.setdefaulttimeout(30)
            assert borrow_socket(ours.fileno()).getpeername() == theirs.getsockname()
            assert borrow_socket(ours.fileno()).getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
            with duplicate_socket(ours.fileno()) as duplicate:
                duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 10)
                closed = duplicate.fileno()
            self.assertRaises(OSError, borrow_socket, closed)
            # A socket that is not blocking would raise BlockingIOError.
            self.assertRaises(TimeoutError, ours.recv, 1)

    def test_agent_is_loaded_by_a_path_with_a_drive(self):
        (self.public / "greeter.py").write_text("async def greet(message): ...")
        assert len(load_definitions(f"{self.public / 'greeter.py'}:greet")) == 1

    def test_advice_quotes_requirements_for_cmd_and_powershell(self):
        assert system.quote_argument("starlette>=1.0") == '"starlette>=1.0"'

    async def test_node_that_finds_nobody_names_the_firewall(self):
        with socket.socket() as silent:
            silent.bind(("127.0.0.1", 0))
            _, port = silent.getsockname()
            network = zmesh.AgentNetwork(zmesh.NetworkConfig(home=self.home, mdns=False, listen="127.0.0.1:0"))
            await network.join_network([f"tcp://127.0.0.1:{port}"])
            self.addAsyncCleanup(network.leave_network)
        assert any("Windows Firewall" in incident.reason for incident in network.past_incidents())


if __name__ == "__main__":
    unittest.main()
