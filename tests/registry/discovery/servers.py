"""Real servers that help nodes to find each other, each on ports of loopback: Consul, etcd and dnsmasq."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, Self

import aiohttp
import pytest

from perf.harness.servers import ServerMissing, free_port
from tests.support.downloads import installed_consul
from tests.support.etcds import Etcd, need_etcd
from tests.support.real_meshes import PATIENCE_S

POLL_S = 0.02


class CatalogServer(Protocol):
    """A server that lists nodes."""

    @property
    def address(self) -> str:
        """For ``NetworkConfig.discover``."""

    def __enter__(self) -> Self: ...

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None: ...

    def stop(self) -> None:
        """End, without a word."""

    def start_empty(self) -> None:
        """Begin again at the same ports, and without any data."""


class EtcdServer(Etcd):
    """See ``CatalogServer``."""

    def __init__(self, home: Path) -> None:
        need_etcd()
        super().__init__(home / "etcd")

    def stop(self) -> None:
        self.kill(0)

    def start_empty(self) -> None:
        shutil.rmtree(self._home / "etcd-0")
        self.start(0)
        self.wait_for(0)


class _Process:
    """One server, until the ``with`` ends."""

    def __init__(self) -> None:
        self._running: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.start_empty()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    def _run(self, command: Sequence[str | Path], log: Path) -> None:
        with log.open("ab") as written:
            self._running = subprocess.Popen(command, stdout=written, stderr=written)

    def start_empty(self) -> None:
        raise NotImplementedError

    def stop(self) -> None:
        if self._running is not None:
            self._running.kill()
            self._running.wait()
            self._running = None


class ConsulServer(_Process):
    """See ``CatalogServer``. An agent that keeps everything in memory, and needs no others."""

    def __init__(self, home: Path, *options: str) -> None:
        super().__init__()
        try:
            self._binary = installed_consul()
        except ServerMissing as error:
            pytest.skip(f"needs a Consul, such as that of conda-forge: {error}")
        self._home = home
        self._options = options
        self._port = free_port(5)

    @property
    def address(self) -> str:
        return f"consul://127.0.0.1:{self._port}"

    @property
    def dns_address(self) -> str:
        """Where its DNS answers."""
        return f"dns://127.0.0.1:{self._port + 1}/service.consul"

    def start_empty(self) -> None:
        kinds = ("http", "dns", "server", "serf-lan", "serf-wan")
        ports = [f"-{kind}-port={self._port + number}" for number, kind in enumerate(kinds)]
        here = ["-bind=127.0.0.1", "-client=127.0.0.1", "-grpc-port=-1", "-log-level=warn"]
        self._run([self._binary, "agent", "-dev", *here, *ports, *self._options], self._home / "consul.log")
        deadline = time.monotonic() + PATIENCE_S
        while not self._has_leader():
            assert time.monotonic() < deadline, (self._home / "consul.log").read_text()[-1000:]
            time.sleep(POLL_S)

    def _has_leader(self) -> bool:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/v1/status/leader", timeout=PATIENCE_S) as said:
                return len(said.read()) > len('""')
        except urllib.error.HTTPError as error:
            error.close()
            return False
        except OSError:
            return False


async def administer_consul(server: ConsulServer, path: str, question: dict[str, Any]) -> None:
    """What an operator does with ``consul acl``. The agent needs a moment before it knows its own first token."""
    url = server.address.replace("consul:", "http:") + f"/v1/{path}"
    headers = {"X-Consul-Token": "root"}
    async with aiohttp.ClientSession() as session, asyncio.timeout(PATIENCE_S):
        while True:
            async with session.put(url, json=question, headers=headers) as answer:
                if answer.status == 200:
                    return
            await asyncio.sleep(POLL_S)


def dnsmasq_command() -> list[str]:
    """A DNS server that knows nothing but the records that are added to this. It is skipped where there is none."""
    found = shutil.which("dnsmasq", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    if found is None:
        if os.environ.get("CI"):
            pytest.fail("dnsmasq is missing (Debian: apt-get install dnsmasq-base)", pytrace=False)
        pytest.skip("needs dnsmasq (Debian: apt-get install dnsmasq-base)")
    alone = ["--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--pid-file=", "--user="]
    return [found, *alone, "--keep-in-foreground"]


class Dnsmasq(_Process):
    """A DNS server for the names below ``test``. ``records`` are options of dnsmasq."""

    def __init__(self, home: Path, *records: str) -> None:
        super().__init__()
        # Otherwise, each TCP connection forks a child, which can still hold the port after ``stop``.
        self._command = [*dnsmasq_command(), "--no-daemon"]
        self._home = home
        self.records = records
        self.port = free_port()

    def address(self, name: str) -> str:
        """For ``NetworkConfig.discover``."""
        return f"dns://127.0.0.1:{self.port}/{name}"

    def start_empty(self) -> None:
        here = ["--local=/test/", f"--port={self.port}", "--listen-address=127.0.0.1", "--bind-interfaces"]
        self._run([*self._command, *here, *self.records], self._home / "dnsmasq.log")
        deadline = time.monotonic() + PATIENCE_S
        while True:
            with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), PATIENCE_S):
                return
            assert time.monotonic() < deadline, (self._home / "dnsmasq.log").read_text()
            time.sleep(POLL_S)

    def change(self, *records: str) -> None:
        """Answer with these from now on."""
        self.stop()
        self.records = records
        self.start_empty()
