"""Containers without a container engine, so that the commands of the files in ``deploy/`` run unchanged.

A container has its own network, process ids, host name and read-only root directory, and runs as an ordinary user.
This checkout and its Python environment take the place of the installed package.
"""

from __future__ import annotations

import compileall
import itertools
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.registry.discovery.servers import dnsmasq_command
from tests.support.namespaces import Machine, make_bridge, make_machine
from tests.tools.programs import PATIENCE_S, ROOT, soon

USER = 1000
PATH = f"{sys.prefix}/bin:/usr/bin:/bin"
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--no-new-privs", "--pdeathsig=keep"]
PACKAGES = [ROOT / name for name in ("zmesh", "tools", "patterns")]
SYSTEM = ["/usr", "/bin", "/lib", "/lib64", sys.base_prefix, os.path.realpath(sys.base_prefix), sys.prefix, *PACKAGES]


class Engine:
    """Keeps the volumes, and starts containers on a network with a DNS server. Each container gets a new address."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack = stack
        self._directory = directory
        self._bridge = make_bridge(stack)
        self._numbers = itertools.count(1)
        self._names: dict[Container, Sequence[str]] = {}
        self._hosts = directory / "hosts"
        self._hosts.touch()
        self._dns = self._new_machine()
        log = directory / "dns.log"
        options = [f"--addn-hosts={self._hosts}", "--local=/#/", f"--log-facility={log}"]
        self._dnsmasq = stack.enter_context(self._dns.start([*dnsmasq_command(), *options]))
        stack.callback(self._dnsmasq.kill)
        soon(lambda: log.exists() and "started" in log.read_text(), "the DNS server does not start")
        for package in PACKAGES:  # as pip does; the containers cannot write bytecode
            compileall.compile_dir(package, quiet=1)

    def _new_machine(self) -> Machine:
        number = next(self._numbers)
        return make_machine(self._stack, self._bridge, number, ipv4=f"10.97.0.{number}", ipv6=None)

    def volume(self, name: str = "") -> Path:
        """The directory of a named volume, or of a new anonymous one."""
        path = self._directory / f"volume-{name or next(self._numbers)}"
        path.mkdir(0o700, exist_ok=True)
        os.chown(path, USER, USER)
        return path

    def create(
        self, variables: Mapping[str, str], mounts: Mapping[str, Path], workdir: str, names: Sequence[str] = ()
    ) -> Container:
        """Create a container with these DNS names. A key of ``mounts`` is a path inside, perhaps followed by ":ro"."""
        machine = self._new_machine()
        root = self._directory / machine.name
        (root / "etc").mkdir(parents=True)
        (root / "etc/resolv.conf").write_text(f"nameserver {self._dns.ipv4}\n")
        container = Container(self._stack, machine, root, variables, mounts, workdir)
        self._names[container] = names
        records = (f"{each.machine.ipv4} {name}\n" for each, aliases in self._names.items() for name in aliases)
        self._hosts.write_text("".join(records))
        self._dnsmasq.send_signal(signal.SIGHUP)
        return container

    def remove(self, containers: Sequence[Container], how: signal.Signals) -> None:
        """Stop containers at the same time. After SIGTERM, they must exit with code 0."""
        for container in containers:
            os.kill(container.pid(), how)
        for container in containers:
            assert container.wait() == 0 or how == signal.SIGKILL
            assert "zmesh1." not in container.log.read_text(), "whoever reads the log could join"
            del self._names[container]


class Container:
    """The files and the address of one container. Its command can be started again after it has exited."""

    def __init__(
        self,
        stack: ExitStack,
        machine: Machine,
        root: Path,
        variables: Mapping[str, str],
        mounts: Mapping[str, Path],
        workdir: str,
    ) -> None:
        self.machine = machine
        self.log = root.with_suffix(".log")
        self._stack = stack
        self._root = root
        self._mounts = {f"{path}:ro": Path(path) for path in SYSTEM if os.path.exists(path)} | dict(mounts)
        variables = {"PATH": PATH, "ZMESH_PRESET": "patient", **variables}
        settings = [f"{name}={value}" for name, value in variables.items()]
        self._enter = ["unshare", f"--root={root}", *AS_USER, "env", "-i", f"--chdir={workdir}", *settings]
        self.log.touch()
        stack.callback(lambda: print(machine.name, self.log.read_text()))  # pytest shows it if the test fails

    def start(self, command: Sequence[str], hostname: str = "") -> None:
        """Run the command as process 1. The mounts exist only in its own namespace."""
        steps = [["hostname", hostname or self.machine.name]]
        for place, source in (self._mounts | {"/dev:ro": Path("/dev")}).items():
            path, _, mode = place.partition(":")
            steps.append(["mount", "-o", f"X-mount.mkdir,bind,{mode or 'rw'}", str(source), f"{self._root}{path}"])
        for kind, path in (("proc", "proc"), ("tmpfs", "dev/shm")):
            steps.append(["mount", "-o", "X-mount.mkdir", "-t", kind, kind, str(self._root / path)])
        script = " && ".join(map(shlex.join, [*steps, ["exec", *self._enter, *command]]))
        isolated = ["unshare", "--mount", "--uts", "--pid", "--kill-child", "sh", "-c", script]
        with self.log.open("a") as log:
            self._process = self.machine.start(isolated, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._stack.enter_context(self._process)
        self._stack.callback(self._process.kill)

    def wait_for_log(self, text: str) -> None:
        soon(lambda: self._process.poll() is not None or text in self.log.read_text(), f"it does not log {text!r}")
        assert text in self.log.read_text()

    def pid(self) -> int:
        """The id of its first process, as seen from outside."""
        assert self._process.poll() is None, self.log.read_text()
        return int(Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text())

    def wait(self) -> int:
        """The exit code."""
        return self._process.wait(PATIENCE_S)

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a further command inside, as ``docker exec`` does."""
        inside = ["nsenter", f"--target={self.pid()}", "--mount", "--uts", "--pid", "--net", *self._enter, *command]
        return subprocess.run(inside, capture_output=True, text=True, timeout=PATIENCE_S)

    def output(self, *command: str) -> str:
        """The output of a command that must succeed."""
        done = self.run(*command)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def wait_until_ready(self, probe: Sequence[str]) -> None:
        """Wait until the node logs its address, because each probe costs CPU time, and then for the probe."""
        soon(lambda: self._process.poll() is not None or self._has_logged_address(), "the node does not start")
        soon(lambda: self.run(*probe).returncode == 0, "the container does not become ready")

    def _has_logged_address(self) -> bool:
        log = self.log.read_text()
        return "is ready in" in log or f"{self.machine.ipv4}:7650" in log
