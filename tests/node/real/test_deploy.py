"""The files in ``deploy/``, as far as they can be tried without systemd, Docker and a cluster.

Their commands, variables and volumes are read from the files, and run in the namespaces of ``containers.py``.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from tests.node.real.containers import Container, Engine
from tests.support.namespaces import MachineFactory
from tests.tools.programs import PATIENCE_S, run_via_node, soon, start_node

DEPLOY = Path(__file__).parents[3] / "deploy"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text(encoding="utf-8")
HEALTH_CHECK = json.loads(DOCKERFILE.partition("HEALTHCHECK")[2].partition("CMD ")[2].splitlines()[0])
IMAGE_VARIABLES = dict(each.split("=", 1) for each in DOCKERFILE.partition("\nENV ")[2].splitlines()[0].split())
IMAGE = dict(re.findall(r"^(CMD|VOLUME|WORKDIR) (.*)$", DOCKERFILE, re.MULTILINE))
SERVICES = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))["services"]
MANIFEST = (DEPLOY / "kubernetes.yaml").read_text(encoding="utf-8")
UNIT = dict(re.findall(r"^(\w+)=(.*)$", (DEPLOY / "zmesh-node.service").read_text(encoding="utf-8"), re.MULTILINE))
STOPS = (signal.SIGTERM, signal.SIGKILL, signal.SIGKILL)  # how each run of a deployment ends

# The first process of a container with ``init: true``, which passes signals on.
INIT = ["sh", "-c", """trap 'kill -TERM $!' TERM; "$@" & wait $!; wait $!""", "init"]


@pytest.fixture
def engine(namespaces: MachineFactory, tmp_path: Path) -> Iterator[Engine]:
    with ExitStack() as stack:
        yield Engine(stack, tmp_path)


def check_application(container: Container, run: int) -> None:
    """The function answers, the keys of all earlier runs are there, and libraries can cache files."""
    assert "Hello Ada" in container.output("zmesh", "call", "greet", "Ada", "--timeout", "60")
    put = ("zmesh", "state", "put", "--strong", f"run-{run}", "kept")
    soon(lambda: container.run(*put).returncode == 0, "the store is unavailable")
    for earlier in range(run):
        assert container.output("zmesh", "state", "get", "--strong", f"run-{earlier}").strip() == "kept"
    container.output("sh", "-c", "mkdir -p ~/.cache/models")


def check_servers(founder: Container) -> None:
    """All three servers vote, and no earlier run has left a dead one behind."""
    soon(lambda: founder.run("zmesh", "raft", "status").stdout.count(" voter ") == 3, "there are no three voters")
    machines = map(json.loads, founder.run("zmesh", "machines", "--json").stdout.splitlines())
    assert len([each for each in machines if each["event"] == "machine" and not each["is_ephemeral"]]) == 3


@pytest.mark.parametrize("workers", [(), pytest.param(("--workers", "1"), marks=pytest.mark.slow)])
def test_a_printed_line_reaches_the_log_before_a_crash(tmp_path: Path, workers: tuple[str, ...]) -> None:
    source = "import os, zmesh\n@zmesh.function\ndef charge() -> None:\n    print('order', 7)\n    os._exit(1)\n"
    (tmp_path / "app.py").write_text(source)
    with start_node(tmp_path, "--agent", "app", *workers, more={"PYTHONUNBUFFERED": ""}) as node:
        node.event("banner")
        node.write("call charge")
        assert node.line("order") == "order 7"


@pytest.mark.slow
def test_a_machine_is_not_ready_while_the_process_with_its_replica_is_suspended(tmp_path: Path) -> None:
    def probe() -> bytes:
        return run_via_node("ready", "--json", home=tmp_path).stderr

    with start_node(tmp_path, "--name", "desk/store") as store:
        store.event("banner")
        assert store.type("state put --strong colour blue")["event"] == "result"
        with start_node(tmp_path, "--name", "desk") as node:
            node.event("node_joined")
            soon(lambda: not probe(), "it is not ready")
            store.signal(signal.SIGSTOP)
            assert b"runs its Raft replica is not responding" in probe()
            store.signal(signal.SIGCONT)
            soon(lambda: not probe(), "it is not ready again")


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


def test_the_unit_neither_limits_startup_nor_stops_with_a_killed_worker() -> None:
    assert (UNIT["TimeoutStartSec"], UNIT["StartLimitIntervalSec"], UNIT["OOMPolicy"]) == ("infinity", "0", "continue")


@pytest.mark.parametrize(("status", "pause"), [("KILL", ""), ("0", ""), ("1", ""), ("2", "10"), ("3", "10")])
def test_the_unit_restarts_a_crashed_node_at_once_and_pauses_after_a_failed_start(status: str, pause: str) -> None:
    shell, option, script = shlex.split(UNIT["ExecStopPost"].replace("$$", "$"))
    command = [shell, option, f'sleep() {{ echo "$1"; }}; {script}']
    done = subprocess.run(command, env={"EXIT_STATUS": status}, capture_output=True, text=True, check=True)
    assert (UNIT["RestartSec"], done.stdout.strip()) == ("100ms", pause)


def test_the_unit_outlasts_temporary_failures_and_keeps_its_data(engine: Engine) -> None:
    mounts = {f"/var/lib/{name}": engine.volume(name) for name in UNIT["StateDirectory"].split()}
    files = mounts[UNIT["WorkingDirectory"]]
    (files / "app.py").write_text((DEPLOY / "app.py").read_text() + "open('database').close()\n")
    variables = dict(each.split("=", 1) for each in UNIT["Environment"].split())
    variables |= {"ZMESH_AGENT": "app", "ZMESH_LISTEN": "tcp://10.98.0.1:7650"}  # as in /etc/zmesh.env
    command = [*INIT, *shlex.split(UNIT["ExecStart"])]

    def fails_and_is_restarted(cause: str) -> None:
        service.start(command, "server")
        assert service.wait() == 2
        assert cause in service.log.read_text()
        assert (UNIT["Restart"], UNIT.get("RestartPreventExitStatus")) == ("on-failure", None)

    for run, stop in enumerate(STOPS):
        service = engine.create(variables, mounts | {"/opt/zmesh:ro": Path(sys.prefix)}, UNIT["WorkingDirectory"])
        if run == 0:
            fails_and_is_restarted("database")
            (files / "database").touch()
            fails_and_is_restarted("10.98.0.1")
        service.machine.run_ip("addr", "add", "10.98.0.1/24", "dev", service.machine.LINK)
        service.start(command, "server")
        service.wait_until_ready(["zmesh", "ready"])
        check_application(service, run)
        engine.remove([service], stop)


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


def from_image(engine: Engine, variables: dict[str, str], mounts: dict[str, Path], names: list[str]) -> Container:
    mounts = {"/app:ro": DEPLOY, IMAGE["VOLUME"]: engine.volume()} | mounts
    return engine.create(IMAGE_VARIABLES | variables, mounts, IMAGE["WORKDIR"], names)


def compose_up(engine: Engine) -> dict[str, Container]:
    """Start the services, and return those that keep running once they are healthy."""
    containers: dict[str, Container] = {}
    for name, service in SERVICES.items():
        for other, dependency in service.get("depends_on", {}).items():
            assert dependency["condition"] != "service_healthy", "a voter may need the others to become healthy"
            if dependency["condition"] == "service_completed_successfully":
                assert containers[other].wait() == 0
        mounts = {each.partition(":")[2]: engine.volume(each.partition(":")[0]) for each in service["volumes"]}
        aliases = service["networks"]["default"]["aliases"] if "networks" in service else []
        command = [word.replace("$$", "$") for word in service.get("command", json.loads(IMAGE["CMD"]))]
        containers[name] = from_image(engine, service.get("environment", {}), mounts, [name, *aliases])
        containers[name].start([*INIT, *command] if service.get("init") else command)
    del containers["invitation"]
    for container in containers.values():
        container.wait_until_ready(HEALTH_CHECK)
    return containers


def test_only_one_service_builds_the_image() -> None:
    assert [name for name, service in SERVICES.items() if "build" in service] == ["founder"]


def test_compose_keeps_its_data_and_its_voters_through_down_and_up(engine: Engine) -> None:
    for run, stop in enumerate(STOPS):
        running = compose_up(engine)
        check_application(running["worker"], run)
        founder = running.pop("founder")
        check_servers(founder)
        members = running["worker"].output("zmesh", "members", "--json").splitlines()
        assert {json.loads(line)["port"] for line in members} >= {7650, 7660, 7670}, "a firewall opens these ports"
        engine.remove(list(running.values()), stop)
        engine.remove([founder], stop)


# -- Kubernetes --------------------------------------------------------------------------------------------------------


def start_pod(engine: Engine, workload: Mapping[str, Any], number: int, secrets: Mapping[str, str]) -> Container:
    """Start one pod of a StatefulSet or Deployment, and wait until it is ready."""
    (spec,) = workload["spec"]["template"]["spec"]["containers"]
    assert spec["resources"]["requests"].keys() == {"cpu", "memory"}
    variables = {
        each["name"]: each.get("value") or secrets[each["valueFrom"]["secretKeyRef"]["name"]] for each in spec["env"]
    }
    service = workload["spec"].get("serviceName")
    name = f"{workload['metadata']['name']}-{number}" if service else ""
    claims = {each["metadata"]["name"]: name for each in workload["spec"].get("volumeClaimTemplates", ())}
    mounts = {each["mountPath"]: engine.volume(claims.get(each["name"], "")) for each in spec["volumeMounts"]}
    pod = from_image(engine, variables, mounts, [f"{name}.{service}", service] if service else [])
    pod.start(spec.get("command", json.loads(IMAGE["CMD"])), name)
    pod.wait_until_ready(spec["readinessProbe"]["exec"]["command"])
    return pod


def create_secrets(founder: Container) -> dict[str, str]:
    """Run the commands in the manifest's first comment."""
    commands = re.findall(r"kubectl exec \S+ -- ([^|]+)\|[#\s]+kubectl create secret generic (\S+)", MANIFEST)
    return {name: founder.output(*command.replace("\\\n#", "").split()) for command, name in commands}


def test_pods_that_start_one_by_one_become_ready_and_keep_their_data(engine: Engine) -> None:
    _, founders, servers, workers, _ = yaml.safe_load_all(MANIFEST)
    secrets: dict[str, str] = {}
    for run, stop in enumerate(STOPS):
        founder = start_pod(engine, founders, 0, secrets)
        secrets = secrets or create_secrets(founder)
        others = [start_pod(engine, servers, number, secrets) for number in range(servers["spec"]["replicas"])]
        worker = start_pod(engine, workers, 0, secrets)
        check_application(worker, run)
        check_servers(founder)
        for pod in [*reversed(others), founder]:
            engine.remove([pod], stop)
        if run == 0:
            soon(lambda pod=worker: "no other machine" in pod.run("zmesh", "ready").stderr, "a lone worker is ready")
        engine.remove([worker], stop)


def test_the_kubelet_leaves_the_modes_of_keys_alone() -> None:
    documents = yaml.safe_load_all(MANIFEST)
    pods = [each["spec"]["template"]["spec"] for each in documents if each["kind"] == "StatefulSet"]
    assert [pod["securityContext"]["fsGroupChangePolicy"] for pod in pods] == ["OnRootMismatch"] * 2


def test_the_manifest_is_one_of_kubernetes() -> None:
    documents = list(yaml.safe_load_all(MANIFEST))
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
