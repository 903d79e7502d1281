"""Searches the output, the processes and the files of an ordinary day for its secrets."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import signal
import stat
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from perf.harness.servers import free_port, node_port
from tests.tools.programs import PATIENCE_S, Program, config_of, run_via_node
from zmesh.patterns import Certificate, PlainPublisher, TitanicServer
from zmesh.security import parse_join_string
from zmesh.security.crypto.keys import AuthorityFile, IdentityFile, MeshFile, load

# The application logs what a crash reporter would send.
APP = """
import os, sys, zmesh

@zmesh.function(durable=True)
async def report(context: zmesh.Context) -> int:
    variables = {name: value for name, value in os.environ.items() if name != "ZMESH_DISCOVER"}
    print("report", sys.argv, sys.orig_argv, variables, context.network.config, context.network.info(), flush=True)
    return os.getpid()

@zmesh.function
def fail() -> None:
    raise ValueError("no such order")
"""
LISTINGS = [
    *("members", "agents", "functions", "machines", "tokens", "revoked", "invite --list", "authority list"),
    *("jobs list", "state list", "raft status", "losses", "doctor", "report", "audit search", "audit export"),
]
CONSUL_TOKEN = "consul-token-8d1f27"


class Day:
    """Runs programs, and collects their secrets and everything that others may get to see."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.secrets: dict[str, bytes] = {}
        self.visible: dict[str, bytes] = {}

    def node(self, name: str, *arguments: str, more: dict[str, str] | None = None) -> Program:
        """The installed ``zmesh-node``, at its most talkative."""
        home = self.root / name
        home.mkdir(mode=0o700, exist_ok=True)
        script = Path(sys.executable).with_name("zmesh-node")
        options = ["--name", name, "--listen", f"tcp://127.0.0.1:{node_port()}", "--log-level", "debug"]
        variables = {"PYTHONDONTWRITEBYTECODE": "1", **(more or {})}
        return Program([str(script), *options, *arguments], home=home, more=variables)

    def run(self, line: str, *more: str, code: int | None = 0) -> None:
        """Run a command on the desk, for people and for scripts."""
        self.run_once(*line.split(), *more, code=code)
        self.run_once(*line.split(), *more, "--json", code=code)

    def run_once(self, *words: str, code: int | None = 0) -> None:
        """Run a command on the desk. It must end with ``code``, unless that is None."""
        ended = run_via_node(*words, "--timeout", "60", home=self.root / "desk")
        assert code in (None, ended.returncode), ended.stderr
        self.visible[f"zmesh {' '.join(words)}"] = ended.stdout + ended.stderr

    def issue(self, line: str, field: str) -> str:
        """Run a command whose standard output is a secret."""
        ended = run_via_node(*line.split(), "--json", home=self.root / "desk")
        assert ended.returncode == 0, ended.stderr
        secret = str(json.loads(ended.stdout)[field])
        self.secrets[line] = secret.encode()
        self.visible[f"the errors of {line}"] = ended.stderr
        return secret

    def request(self, url: str, token: str) -> int:
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
        try:
            response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE_S)
        except urllib.error.HTTPError as refusal:
            response = refusal
        with response:
            self.visible[f"GET {url} ({response.status})"] = response.read()
            return int(response.status)

    def list_processes(self, node: Program) -> int:
        """Note what ``ps`` shows of a node and its children, and what those have inherited. Returns their number."""
        pids = node.session()
        for pid in pids:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                self.visible[f"the command line of {pid}"] = Path(f"/proc/{pid}/cmdline").read_bytes()
                if pid != node.pid:
                    variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
                    inherited = [each for each in variables if not each.startswith(b"ZMESH_DISCOVER=")]
                    self.visible[f"the environment of {pid}"] = b"\0".join(inherited)
        return len(pids)

    def stop(self, node: Program) -> None:
        node.signal(signal.SIGTERM)
        code, errors = node.wait()
        assert code == 0, errors
        self.visible[f"the log of {node.pid}"] = f"{node.events} {errors}".encode()

    def files(self) -> list[Path]:
        return [path for path in self.root.rglob("*") if path.name != "app.py"]

    def shared_files(self) -> list[str]:
        modes = {path: stat.S_IMODE(path.lstat().st_mode) for path in self.files() if os.path.lexists(path)}
        return [f"{path} ({mode:o})" for path, mode in modes.items() if mode & 0o077]

    def stored_keys(self) -> dict[str, bytes]:
        """The private keys, which belong in their own files and in backups."""
        keys = {}
        for name, kind, field in [
            ("key.msgpack", AuthorityFile, "signing_seed"),
            ("mesh.msgpack", MeshFile, "gate_secret"),
            ("identity.msgpack", IdentityFile, "signing_seed"),
            ("identity.msgpack", IdentityFile, "curve_secret"),
        ]:
            paths = list(self.root.rglob(name))
            assert paths, name
            keys |= {f"{field} of {path}": getattr(load(path, kind), field) for path in paths}
        return keys


def leaks(secrets: dict[str, bytes], places: dict[str, bytes]) -> list[str]:
    """Find each secret as it is, and in the usual encodings."""
    found = []
    for name, secret in secrets.items():
        assert len(secret) >= 16, name
        encoded = [base64.b64encode(secret).rstrip(b"="), base64.urlsafe_b64encode(secret).rstrip(b"=")]
        forms = [secret, secret.hex().encode(), repr(secret)[2:-1].encode(), *encoded]
        found += [f"{name} is in {place}" for place, data in places.items() if any(form in data for form in forms)]
    return found


@pytest.fixture
def day(tmp_path: Path) -> Iterator[Day]:
    """A day on a machine whose umask protects nothing."""
    before = os.umask(0)
    yield Day(tmp_path)
    os.umask(before)


@pytest.mark.skipif(sys.platform != "linux", reason="the processes are listed in /proc")
def test_an_ordinary_day_reveals_no_secret(day: Day) -> None:
    for name in ("server", "pod"):
        (day.root / name).mkdir(mode=0o700)
        (day.root / name / "app.py").write_text(APP, encoding="utf-8")
    day.secrets["the token of Consul"] = CONSUL_TOKEN.encode()
    consul = f"consul://{CONSUL_TOKEN}@127.0.0.1:{free_port()}"  # Nothing answers there, which is logged.

    with contextlib.ExitStack() as stack:
        # The desk creates the mesh, and two machines join it: one by the option, and one by the variable.
        gateways = ("--http", f"127.0.0.1:{free_port()}", "--zmq", f"127.0.0.1:{free_port()}")
        desk = stack.enter_context(day.node("desk", "--json", *gateways))
        url = desk.event("http")["url"].rstrip("/")
        join = day.issue("invite", "join")
        pods_join = day.issue("invite --ephemeral --machines 100", "join")
        server = stack.enter_context(day.node("server", "--join", join, "--agent", "app", f"--discover={consul}"))
        pod = stack.enter_context(
            day.node("pod", "--json", "--agent", "app", "--workers", "1", more={"ZMESH_JOIN": pods_join})
        )
        server.line("server is ready")
        pod.event("banner")

        # Each machine's code runs, and fails.
        for name, node in (("server", server), ("pod", pod)):
            day.run(f"call report@{name} --wait-for-ready")
            node.line("report [")
        day.run("call report --spawn")
        day.run("call fail", code=1)
        day.run("state put colour blue")
        day.run("state put --strong size large")

        # Tokens are issued, used, renewed and revoked.
        token = day.issue("token anna", "token")
        day.issue("token robot --curve", "secret_key")
        day.issue("authority recovery", "code")
        for route in ("/v1/nodes", "/v1/agents", "/v1/functions", "/metrics"):
            assert day.request(url + route, token) == 200
        assert day.request(f"{url}/v1/nodes", f"{token}x") == 401
        day.issue("renew-token anna", "token")

        # Secrets are pasted into the wrong places.
        day.run("revoke-token", token, code=2)
        day.run("members", join, code=2)
        day.run("members --bootstrap", pods_join, code=2)
        day.run("members --bootstrap", consul, code=2)
        day.run_once("invite", "--withdraw", day.issue("invite --valid 2h", "join"))

        day.run_once("revoke-token", "anna")
        for listing in LISTINGS:
            day.run(listing, code=None if listing == "doctor" else 0)
        day.run_once("backup", str(day.root / "desk.backup"))

        day.list_processes(desk)
        day.list_processes(server)
        assert day.list_processes(pod) >= 3, "a supervisor, its fork server and a worker"
        assert day.shared_files() == []
        for node in (pod, server, desk):
            day.stop(node)
    day.run_once("state", "backup", str(day.root / "state.backup"))

    day.visible["reprs"] = repr([config_of(day.root, join=join, discover=[consul]), parse_join_string(join)]).encode()
    invitations = {f"the secret of {each[:12]}": parse_join_string(each).secret for each in (join, pods_join)}
    keys = day.stored_keys() | invitations
    contents = {str(path): path.read_bytes() for path in day.files() if path.is_file()}
    # The CA stores the secrets of its open invitations, and each node stores its keys.
    key_files = ("mesh.msgpack", "identity.msgpack", "desk.backup")
    others = {path: data for path, data in contents.items() if not (path.endswith(key_files) or "/authority/" in path)}

    assert b"zmesh1." not in b"".join(data for place, data in day.visible.items() if place.startswith("the log"))
    assert leaks(day.secrets | keys, day.visible) == []
    assert leaks(day.secrets, contents) == []
    assert leaks(keys, others) == []
    assert day.shared_files() == []


def test_a_new_home_and_its_new_parents_are_private(day: Day) -> None:
    assert run_via_node("init", home=day.root / "data" / "apps" / "zmesh", cwd=day.root).returncode == 0
    assert len(day.files()) > 3
    assert day.shared_files() == []


def test_the_files_of_the_patterns_are_private(day: Day, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(day.root)  # The path of a socket has a short limit.
    Certificate.generate().save(day.root, "ann")
    with PlainPublisher("ipc://feed"), TitanicServer(f"tcp://127.0.0.1:{free_port()}", "titanic.db"):
        names = {path.name for path in day.files()}
        assert names == {"ann.key", "ann.key_secret", "feed", "titanic.db", "titanic.db-wal"}
        assert day.shared_files() == []
