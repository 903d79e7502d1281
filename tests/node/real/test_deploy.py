"""The files in ``deploy/``, as far as they can be tried without systemd, Docker and a cluster.

The services of the Compose file run in network namespaces, with their own commands and variables, and a DNS server that
answers as Docker's does.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from tests.registry.discovery.servers import dnsmasq_command
from tests.support.namespaces import Machine, MachineFactory
from tests.tools.programs import PATIENCE_S, environment, soon, start_node

DEPLOY = Path(__file__).parents[3] / "deploy"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text(encoding="utf-8")
HEALTH_CHECK = json.loads(DOCKERFILE.partition("HEALTHCHECK")[2].partition("CMD ")[2].splitlines()[0])
IMAGE_VARIABLES = dict(each.split("=", 1) for each in DOCKERFILE.partition("\nENV ")[2].splitlines()[0].split())
POLL_S = 0.1


# -- systemd -----------------------------------------------------------------------------------------------------------


@pytest.mark.system
def test_systemd_understands_the_unit(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is missing (Debian: apt-get install systemd)")
    unit = (DEPLOY / "zmesh-node.service").read_text(encoding="utf-8")
    assert "/opt/zmesh/bin/zmesh-node" in unit
    here = tmp_path / "zmesh-node.service"
    here.write_text(unit.replace("/opt/zmesh/bin/zmesh-node", sys.executable), encoding="utf-8")
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", here], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("is_abstract", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_node_notifies_systemd_when_it_is_ready(tmp_path: Path, is_abstract: bool) -> None:
    name = f"@zmesh-{tmp_path.name}" if is_abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("\0" + name[1:] if is_abstract else name)
        systemd.settimeout(PATIENCE_S)
        with start_node(tmp_path, more={"NOTIFY_SOCKET": name}) as node:
            assert systemd.recv(100) == b"READY=1"
            node.event("banner")


# -- Docker ------------------------------------------------------------------------------------------------------------


@pytest.mark.computes
@pytest.mark.slow
def test_the_image_gets_all_that_the_package_is_made_of(tmp_path: Path) -> None:
    for line in re.findall(r"^COPY (.*)$", DOCKERFILE, re.MULTILINE):
        *sources, target = line.split()
        place = tmp_path / target.strip("/")
        for source in (DEPLOY.parent / each for each in sources):
            if source.is_dir():
                shutil.copytree(source, place, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                place.mkdir(exist_ok=True)
                shutil.copy(source, place)
    build = [sys.executable, "-m", "build", "--no-isolation", "--wheel", "--outdir", tmp_path, tmp_path / "src"]
    done = subprocess.run(build, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    assert list(tmp_path.glob("*.whl"))


# The first process of a container with ``init: true``, which passes signals on.
INIT = """trap 'kill -TERM $!' TERM; "$@" & wait $!; wait $!"""


class Container:
    """A service of the Compose file on a machine of its own. Directories take the place of volumes."""

    def __init__(self, machine: Machine, service: Mapping[str, Any], volumes: Mapping[str, Path], names: Path) -> None:
        self._machine, self._names = machine, names
        self.command = service.get("command", ["zmesh-node"])
        for place, volume in volumes.items():
            volume.mkdir(exist_ok=True)
            self.command = [part.replace("$$", "$").replace(place, str(volume)) for part in self.command]
        home, self.log = volumes["/data"] / "zmesh", volumes["/data"] / "log"
        programs = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": f"{DEPLOY.parent}:{DEPLOY}",  # the image has ``app.py`` in /app
            "ZMESH_HOME": str(home),
            "ZMESH_LISTEN": IMAGE_VARIABLES.get("ZMESH_LISTEN", ""),
        }
        self._environment = environment(home, service.get("environment", {}) | programs)

    def _inside(self, command: Sequence[str]) -> list[str]:
        """``ip netns exec`` gives each program a mount table of its own, so nobody else sees these names."""
        script = f'mount --bind {self._names} /etc/resolv.conf && exec "$@"'
        return self._machine.inside(["sh", "-c", script, "sh", *command])

    def start(self) -> subprocess.Popen[bytes]:
        own_processes = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
        command = self._inside([*own_processes, "sh", "-c", INIT, "init", *self.command])
        with self.log.open("wb") as log:
            return subprocess.Popen(command, env=self._environment, stdout=log)

    def run(self, *command: str) -> str:
        """What ``docker compose exec`` prints."""
        done = subprocess.run(
            self._inside(command), env=self._environment, capture_output=True, text=True, timeout=PATIENCE_S
        )
        return done.stdout

    def wait_for(self, others: int) -> None:
        """Until the image's health check sees so many other nodes."""
        deadline = time.monotonic() + PATIENCE_S
        while f"with {others} other node" not in (said := self.run(*HEALTH_CHECK)):
            assert time.monotonic() < deadline, f"{others} other nodes were to be there: {said}"
            time.sleep(POLL_S)


def test_the_services_of_the_compose_file_become_a_mesh(namespaces: MachineFactory, tmp_path: Path) -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]
    dns, *machines = namespaces(4)
    names = tmp_path / "resolv.conf"
    names.write_text(f"nameserver {dns.ipv4}\n", encoding="ascii")
    records = [f"--host-record=zmesh,founder,{machines[0].ipv4}"]  # of those who are there when the others ask
    shared = {"/join": tmp_path / "join"}
    founder, node, worker = (
        Container(machine, services[kind], shared | {"/data": tmp_path / f"data-{number}"}, names)
        for number, (machine, kind) in enumerate(zip(machines, ("founder", "node", "worker"), strict=True))
    )
    running = [dns.start([*dnsmasq_command(), *records])]
    with ExitStack() as stack:
        stack.callback(_end, running)
        running.append(founder.start())
        founder.wait_for(0)
        invitation = Container(machines[0], services["invitation"], shared | {"/data": tmp_path / "data-0"}, names)
        founder.run(*invitation.command)
        running.append(node.start())
        node.wait_for(1)
        running.append(worker.start())
        soon(lambda: "Hello Ada" in founder.run("zmesh", "call", "greet", "Ada"), "the worker does not answer")
        assert founder.run("zmesh", "machines").count("ephemeral") == 1
        soon(lambda: _ports(founder) >= {7650, 7660, 7670}, "the workers are not at the ports that a firewall opens")
        for program in running[1:]:
            (first,) = Path(f"/proc/{program.pid}/task/{program.pid}/children").read_text("ascii").split()
            os.kill(int(first), signal.SIGTERM)
        assert [program.wait(PATIENCE_S) for program in running[1:]] == [0, 0, 0]
        log = founder.log.read_text()
        assert "node  " in log
        assert "zmesh1." not in log, "whoever reads the log could join"


def _ports(container: Container) -> set[int]:
    return {json.loads(line)["port"] for line in container.run("zmesh", "members", "--json").splitlines()}


def _end(programs: Sequence[subprocess.Popen[Any]]) -> None:
    for program in programs:
        program.kill()
        program.wait()


# -- Kubernetes --------------------------------------------------------------------------------------------------------


def test_the_kubelet_leaves_the_modes_of_keys_alone() -> None:
    documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text(encoding="utf-8"))
    pods = [each["spec"]["template"]["spec"] for each in documents if each["kind"] == "StatefulSet"]
    assert [pod["securityContext"]["fsGroupChangePolicy"] for pod in pods] == ["OnRootMismatch"] * 2


def test_the_manifest_is_one_of_kubernetes() -> None:
    documents = list(yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text(encoding="utf-8")))
    assert [document["kind"] for document in documents] == [
        "Service",
        "StatefulSet",
        "StatefulSet",
        "Deployment",
        "PodDisruptionBudget",
    ]
    for version in ("1.30", "1.35"):
        for document in documents:
            kubernetes_validate.validate(document, version, strict=True)
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(documents[1] | {"replicas": 3}, "1.35", strict=True)
