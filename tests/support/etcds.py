"""A real etcd for tests: one member or three, which can be killed, stand still, and start again."""

from __future__ import annotations

import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import aiohttp
import msgspec
import pytest

from perf.harness.servers import ServerMissing, etcd_command, free_port
from tests.support.downloads import installed_etcd
from tests.support.real_meshes import PATIENCE_S
from zmesh.base.http.etcd_client import end_of

POLL_S = 0.02
QUICK = ["--heartbeat-interval=50", "--election-timeout=500"]  # in ms; leases last a second at least


class Etcd:
    """A cluster, from an empty one on, until the ``with`` ends."""

    def __init__(self, home: Path, members: int = 1, *options: str) -> None:
        home.mkdir(parents=True)
        self._home, self._options = home, options
        self.ports = [(free_port(), free_port()) for _ in range(members)]
        self.tls = None  # the context with which ``administer`` connects
        self._servers: dict[int, subprocess.Popen[bytes]] = {}

    @property
    def address(self) -> str:
        """For ``NetworkConfig.strong``."""
        return "etcd://" + ",".join(f"127.0.0.1:{port}" for port, _ in self.ports)

    def __enter__(self) -> Self:
        for number in range(len(self.ports)):
            self.start(number)
        for number in range(len(self.ports)):
            self.wait_for(number)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for number in list(self._servers):
            self.kill(number)

    def start(self, number: int) -> None:
        """Let a member begin, or go on with its data."""
        command = etcd_command(installed_etcd(), self._home, number, self.ports)
        with (self._home / f"{number}.log").open("ab") as log:
            self._servers[number] = subprocess.Popen([*command, *QUICK, *self._options], stdout=log, stderr=log)

    def wait_for(self, number: int) -> None:
        """Until a member serves, and knows who leads."""
        url, deadline = f"http://127.0.0.1:{self.health_port(number)}/health", time.monotonic() + PATIENCE_S
        while True:
            try:
                with urllib.request.urlopen(url, timeout=PATIENCE_S) as answer:
                    if b"true" in answer.read():
                        return
            except urllib.error.HTTPError as error:
                error.close()
            except OSError:
                pass
            log = self._home / f"{number}.log"
            assert time.monotonic() < deadline, f"etcd does not serve; it says: {log.read_text()[-1000:]}"
            time.sleep(POLL_S)

    def health_port(self, number: int) -> int:
        """Where a member says whether it is well."""
        return self.ports[number][0]

    def kill(self, number: int) -> None:
        """End a member, without a word."""
        server = self._servers.pop(number)
        server.kill()
        server.wait()

    def pause(self, number: int) -> None:
        """Let a member stand still: it takes connections, and says nothing."""
        os.kill(self._servers[number].pid, signal.SIGSTOP)


class SecureEtcd(Etcd):
    """One member that speaks TLS, by default with a certificate that it has made itself."""

    def __init__(self, home: Path, *tls_options: str) -> None:
        super().__init__(home)
        (client, _), self._health_port = self.ports[0], free_port()
        urls = [f"--{kind}-client-urls=https://127.0.0.1:{client}" for kind in ("listen", "advertise")]
        self._options = (
            *(tls_options or ["--auto-tls"]),
            f"--listen-metrics-urls=http://127.0.0.1:{self._health_port}",
            *urls,
        )
        self.certificate = home / "etcd-0" / "fixtures" / "client" / "cert.pem"

    @property
    def address(self) -> str:
        """For ``NetworkConfig.strong``."""
        return super().address.replace("etcd:", "etcds:")

    def health_port(self, number: int) -> int:
        """Where it says whether it is well."""
        return self._health_port


async def administer(etcd: Etcd, path: str, question: Mapping[str, object]) -> dict[str, Any]:
    """What an operator does with etcdctl."""
    url = f"{'https' if etcd.tls else 'http'}://127.0.0.1:{etcd.ports[0][0]}/v3/{path}"
    data = msgspec.json.encode(question)  # bytes as base64
    async with aiohttp.ClientSession() as session, session.post(url, data=data, ssl=etcd.tls or True) as answer:
        assert answer.status == 200, await answer.text()
        said: dict[str, Any] = await answer.json()
        return said


async def add_users(etcd: Etcd, prefix: bytes) -> None:
    """The administrator, and one who may do what docs/guides/etcd.md says that a mesh needs."""
    keys = {"permType": "READWRITE", "key": prefix, "range_end": end_of(prefix)}
    for name, role in (("root", "root"), ("mesh", "zmesh")):
        await administer(etcd, "auth/user/add", {"name": name, "password": "p@ss"})
        await administer(etcd, "auth/role/add", {"name": role})
        await administer(etcd, "auth/user/grant", {"user": name, "role": role})
    await administer(etcd, "auth/role/grant", {"name": "zmesh", "perm": keys})


def need_etcd() -> None:
    """Skip the test where there is no etcd; in CI there has to be one."""
    try:
        installed_etcd()
    except ServerMissing as error:
        if os.environ.get("CI"):
            raise
        pytest.skip(f"needs an etcd, such as Debian's package etcd-server: {error}")
