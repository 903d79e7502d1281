"""The files in ``deploy/``, as far as they can be tried without systemd, Docker and a cluster.

Their commands, variables and volumes are read from the files, and run in the namespaces of ``containers.py``.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from tests.node.real.containers import PATH, Container, Engine
from tests.support.namespaces import MachineFactory
from tests.tools.programs import PATIENCE_S, run_via_node, soon, start_node

DEPLOY = Path(__file__).parents[3] / "deploy"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text(encoding="utf-8")
HEALTH_CHECK = json.loads(DOCKERFILE.partition("HEALTHCHECK")[2].partition("CMD ")[2].splitlines()[0])
IMAGE_VARIABLES = dict(
    each.replace("$PATH", PATH).split("=", 1) for line in re.findall(r"\nENV (.*)", DOCKERFILE) for each in line.split()
)
IMAGE = dict(re.findall(r"^(CMD|VOLUME|WORKDIR) (.*)$", DOCKERFILE, re.MULTILINE))
GUIDE = (DEPLOY.parent / "docs/guides/deployment.md").read_text(encoding="utf-8")
COMPOSE = (DEPLOY / "compose.yaml").read_text(encoding="utf-8")
SERVICES = yaml.safe_load(COMPOSE)["services"]
DISCOVERY = SERVICES["worker"]["environment"]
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


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [(), ("--agent", "app"), ("--agent", "app", "--workers", "1")])
def test_a_node_says_once_that_it_has_created_a_mesh(engine: Engine, arguments: tuple[str, ...]) -> None:
    # An empty join string does no harm once the mesh exists.
    for times, variables in ((1, {}), (0, {"ZMESH_JOIN": ""})):
        node = from_image(engine, DISCOVERY | variables, {"/data": engine.volume("data")}, [])
        node.start(["zmesh-node", *arguments])
        node.wait_until_ready(HEALTH_CHECK)
        engine.remove([node], signal.SIGTERM)
        log = node.log.read_text()
        assert log.count("INFO zmesh.node: created the mesh 'default' in /data/zmesh") == times


@pytest.mark.slow
@pytest.mark.parametrize(("option", "address"), [("8080", "127.0.0.1:8080"), ("0.0.0.0:8080", "0.0.0.0:8080")])
def test_the_log_shows_where_the_gateway_listens(engine: Engine, option: str, address: str) -> None:
    node = from_image(engine, DISCOVERY, {}, [])
    node.start(["zmesh-node", "--http", option])
    node.wait_for_log(f"listening on {address}")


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


def start_service(engine: Engine, name: str, layers: Mapping[str, Path] = {}) -> Container:
    """Start one container of a service. ``layers`` has the directories in which a derived image differs."""
    service = (SERVICES | services_of_guide())[name]
    mounts = {each.partition(":")[2]: engine.volume(each.partition(":")[0]) for each in service["volumes"]}
    aliases = service["networks"]["default"]["aliases"] if "networks" in service else []
    command = [word.replace("$$", "$") for word in service.get("command", json.loads(IMAGE["CMD"]))]
    container = from_image(engine, service.get("environment", {}), {**mounts, **layers}, [name, *aliases])
    container.start([*INIT, *command] if service.get("init") else command)
    return container


def compose_up(engine: Engine, names: Iterable[str] = SERVICES) -> dict[str, Container]:
    """Start the services, and return those that keep running once they are healthy."""
    containers: dict[str, Container] = {}
    for name in names:
        for other, dependency in SERVICES[name].get("depends_on", {}).items():
            assert dependency["condition"] != "service_healthy", "a voter may need the others to become healthy"
            if dependency["condition"] == "service_completed_successfully":
                assert containers[other].wait() == 0
        containers[name] = start_service(engine, name)
    assert containers.pop("invitation").wait() == 0
    for container in containers.values():
        container.wait_until_ready(HEALTH_CHECK)
    return containers


def test_only_one_service_builds_each_image() -> None:
    built = [(each["image"], each["build"].get("target")) for each in SERVICES.values() if "build" in each]
    assert built == [("zmesh-server", "server"), ("zmesh-node", None)]


def test_the_image_of_the_voters_does_not_change_with_the_application() -> None:
    server_stage, application_stage = DOCKERFILE.split("\nFROM server\n")
    assert ("app.py" in server_stage, "app.py" in application_stage) == (False, True)
    assert [name for name, service in SERVICES.items() if service["image"] != "zmesh-server"] == ["worker"]
    assert re.findall(r"image: (\S+)", MANIFEST) == ["zmesh-server", "zmesh-server", "zmesh-node"]


def test_compose_keeps_its_data_and_its_voters_through_down_and_up(engine: Engine) -> None:
    (engine.volume("join") / "string").write_text("the servers' join string, where version 0.8 kept it")
    join_strings = set()
    for run, stop in enumerate(STOPS):
        running = compose_up(engine)
        assert running["worker"].output("sh", "-c", "find /join* -type f") == "/join/ephemeral\n"
        join_strings.add(running["worker"].output("cat", "/join/ephemeral"))
        assert len(join_strings) == 1
        assert ("created the mesh" in running["founder"].log.read_text()) == (run == 0)
        check_application(running["worker"], run)
        founder = running.pop("founder")
        check_servers(founder)
        members = running["worker"].output("zmesh", "members", "--json").splitlines()
        assert {json.loads(line)["port"] for line in members} >= {7650, 7660, 7670}, "a firewall opens these ports"
        engine.remove(list(running.values()), stop)
        engine.remove([founder], stop)


@pytest.mark.slow
def test_the_workers_join_string_is_kept_until_it_is_old(engine: Engine) -> None:
    compose_up(engine, ["founder", "invitation"])
    file = engine.volume("join") / "ephemeral"
    first = file.read_text()
    assert start_service(engine, "invitation").wait() == 0
    assert file.read_text() == first
    os.utime(file, (0, 0))
    assert start_service(engine, "invitation").wait() == 0
    assert file.read_text() != first


@pytest.mark.slow
def test_a_server_names_the_backup_that_repairs_a_founder_without_its_volume(engine: Engine) -> None:
    def lose_founders_volume() -> None:
        shutil.rmtree(engine.volume("founder"))

    def run_on_founders_volume(*command: str) -> None:
        container = from_image(engine, {}, {"/data": engine.volume("founder"), "/mnt": engine.volume("backups")}, [])
        container.start(command)
        assert container.wait() == 0

    running = compose_up(engine, ["founder", "invitation", "server-1"])
    running["server-1"].output("zmesh", "state", "put", "--strong", "run-0", "kept")
    engine.remove(list(running.values()), signal.SIGTERM)
    run_on_founders_volume("zmesh", "backup", "/mnt/monday")
    join = (engine.volume("join") / "ephemeral").read_text()

    lose_founders_volume()
    founder = compose_up(engine, ["founder", "invitation"])["founder"]
    founder.wait_for_log("created the mesh")
    server = start_service(engine, "server-1")
    assert server.wait() == 2
    assert re.search("lost its volume.*keep this directory.*zmesh restore", server.log.read_text())
    engine.remove([founder], signal.SIGTERM)

    # The restore withdraws the workers' invitation, so they need a new one.
    (engine.volume("join") / "ephemeral").write_text(join)
    lose_founders_volume()
    run_on_founders_volume("zmesh", "restore", "/mnt/monday")
    check_application(compose_up(engine, ["founder", "invitation", "server-1", "worker"])["worker"], run=1)


# -- the recipes of the guide ------------------------------------------------------------------------------------------

# This client prints each answer, and exits at the first failure.
CALLER = """
import time, zmesh
from app import greet
mesh = zmesh.connect()
while True:
    answer = mesh.remote(greet)("Ada")
    mesh.state.strong("answer", str).put(answer)
    print(answer, flush=True)
    time.sleep(0.05)
"""

# Like docker-proxy, this forwards a range of loopback ports to the founder.
PORT_PROXY = """
import asyncio, contextlib, sys

async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)

async def forward(reader, writer):
    _, port = writer.get_extra_info("sockname")
    inner_reader, inner_writer = await asyncio.open_connection("founder", port)
    await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))

async def main(first, last):
    servers = [await asyncio.start_server(forward, "127.0.0.1", port) for port in range(first, last + 1)]
    print("forwarding", flush=True)
    await servers[0].serve_forever()

asyncio.run(main(*map(int, sys.argv[1].split("-"))))
"""


def services_of_guide() -> dict[str, Any]:
    anchors, _, _ = COMPOSE.partition("\nservices:")
    services = {}
    for block in re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL):
        services |= yaml.safe_load(anchors + block)["services"]
    return services


def files_of_guide(engine: Engine, more_code: str = "") -> Path:
    """Create an application's directory, with the guide's Python files, and ``more_code`` at the end of app.py."""
    directory = engine.volume()
    (directory / "app.py").write_text((DEPLOY / "app.py").read_text() + more_code)
    for name, source in re.findall(r"```python\n# (\S+)\n(.*?)```", GUIDE, re.DOTALL):
        (directory / name).write_text(source)
    return directory


def build_own_image(engine: Engine, version: int) -> dict[str, Path]:
    """Build the guide's image, with a package whose version ``greet`` reports. Returns the image's directories."""
    app = files_of_guide(engine, "import dependency\n")
    (app / "app.py").write_text((app / "app.py").read_text().replace("Hello", "Version {dependency.VERSION} greets"))
    (app / "requirements.txt").write_text(f"--no-index\n--find-links .\ndependency=={version}\n")
    with zipfile.ZipFile(app / f"dependency-{version}-py3-none-any.whl", "w") as wheel:
        info = f"dependency-{version}.dist-info"
        wheel.writestr("dependency.py", f"VERSION = {version}")
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: dependency\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", "")

    (create_venv,) = re.findall(r"\nRUN (.*?) &&", DOCKERFILE)
    (writable,) = re.findall(r"chown -R zmesh (\S+)", DOCKERFILE)
    (install,) = re.findall(r"\nRUN (.*)", GUIDE)
    venv = engine.volume()
    builder = from_image(engine, {}, {"/app:ro": app, writable: venv, "/var/tmp": engine.volume()}, [])
    builder.start(["sh", "-c", f"{create_venv} && {install}"])
    assert builder.wait() == 0

    # Installing zmesh would need a package index, so the environment refers to the packages of this one.
    (packages,) = venv.glob("lib/python*/site-packages")
    (packages / "zmesh.pth").write_text(f"{DEPLOY.parent}\n{sysconfig.get_path('purelib')}\n")
    program = Path(shutil.copy(Path(sys.prefix, "bin/zmesh-node"), venv / "bin"))
    program.write_text(f"#!{writable}/bin/python\n{program.read_text()}")
    return {"/app:ro": app, f"{writable}:ro": venv}


def redeploy(docker: Callable[[list[str]], Iterable[str]]) -> int:
    """Run redeploy.sh, and return its exit code. ``docker`` executes each command, and returns the lines to print."""
    script = 'exec 3>&1; docker() { echo "$@" >&3; read -r lines; printf "%s\\n" $lines; }; . "$0" > /dev/null'
    command = ["sh", "-c", script, DEPLOY / "redeploy.sh"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as shell:
        for line in shell.stdout:
            words = line.removeprefix("compose --file deploy/compose.yaml").split()
            print(*docker(words), file=shell.stdin, flush=True)
    return shell.returncode


def test_a_deploy_without_running_workers_changes_nothing() -> None:
    commands: list[list[str]] = []
    assert redeploy(lambda words: commands.append(words) or []) != 0
    assert commands == [["ps", "--quiet", "worker"]]


@pytest.mark.slow
def test_a_deploy_of_an_own_image_updates_its_packages_and_fails_no_call(engine: Engine) -> None:
    def docker(words: list[str]) -> Iterable[str]:
        match words:
            case ["ps", "--quiet", "worker"]:
                return workers
            case ["up", "--detach", "--no-deps", "--no-recreate", "--wait", "--scale", "worker=2", "worker"]:
                workers["new"] = start_service(engine, "worker", new_image)
                workers["new"].wait_until_ready(HEALTH_CHECK)
            case ["stop", name]:
                engine.remove([workers[name]], signal.SIGTERM)
            case ["rm", "--volumes", name]:
                del workers[name]
            case _:
                pytest.fail(f"unexpected command: docker {words}")
        return []

    old_image = build_own_image(engine, version=1)
    new_image = build_own_image(engine, version=2)
    founder = compose_up(engine, ["founder", "invitation", "server-1", "server-2"])["founder"]
    workers = {"old": start_service(engine, "worker", old_image)}
    workers["old"].wait_until_ready(HEALTH_CHECK)
    caller = from_image(engine, DISCOVERY | {"ZMESH_JOIN": (engine.volume("join") / "ephemeral").read_text()}, {}, [])
    caller.start(["python", "-c", CALLER])
    caller.wait_for_log("Version 1")
    check_servers(founder)

    assert redeploy(docker) == 0
    assert list(workers) == ["new"]
    answers = caller.log.read_text().count("Version 2")
    soon(lambda: caller.pid() and caller.log.read_text().count("Version 2") > answers + 5, "the calls have stalled")


@pytest.mark.slow
def test_a_web_container_calls_a_function_and_publishes_durably(engine: Engine) -> None:
    (subscriber,) = re.findall(r"```py\n(@zmesh.subscriber.*?)```", GUIDE, re.DOTALL)
    image = {"/app:ro": files_of_guide(engine, subscriber), "/var/tmp": engine.volume()}
    founder = compose_up(engine, ["founder", "invitation"])["founder"]
    worker = start_service(engine, "worker", image)
    worker.wait_until_ready(HEALTH_CHECK)
    start_service(engine, "web-node").wait_until_ready(HEALTH_CHECK)
    web = start_service(engine, "web", image)
    web.wait_for_log("Listening at")
    post = "from urllib.request import urlopen; print(urlopen('http://web:8000/visits/Ada', b'').read())"
    assert "Hello Ada" in founder.output("python", "-c", post)
    worker.wait_for_log("visit of Ada")
    web.output(*HEALTH_CHECK)


@pytest.mark.slow
def test_a_script_on_the_host_joins_through_published_ports(engine: Engine) -> None:
    (ports,) = re.findall(r'`ports: \["127.0.0.1:([\d-]+):\1"\]` to the founder', GUIDE)
    ((invite, run_script),) = re.findall(r"JOIN=\$\(docker .* founder (.*)\)\n(.*)", GUIDE)
    founder = compose_up(engine, ["founder", "invitation", "worker"])["founder"]
    host = engine.create({"HOME": "/home"}, {"/home": files_of_guide(engine)}, "/home")
    host.start(["python", "-c", PORT_PROXY, ports])
    host.wait_for_log("forwarding")
    assert "set ZMESH_JOIN" in host.run("python", "script.py").stderr
    join = founder.output(*invite.split()).strip()
    for _ in range(2):
        assert "Hello Ada" in host.output("env", f"JOIN={join}", "sh", "-c", run_script)


@pytest.mark.slow
def test_an_own_program_is_healthy_while_it_runs_and_stops_gracefully(engine: Engine) -> None:
    _, *health_check = services_of_guide()["program"]["healthcheck"]["test"]
    founder = compose_up(engine, ["founder", "invitation"])["founder"]
    image = {"/app:ro": files_of_guide(engine, "print('imported')\n")}
    program = start_service(engine, "program", image)
    program.wait_for_log("imported")
    soon(lambda: program.run(*health_check).returncode == 0, "the program does not become healthy")
    assert "Hello Ada" in founder.output("zmesh", "call", "greet", "Ada", "--timeout", "60")

    python = program.output("cat", "/proc/1/task/1/children").strip()
    program.output("sh", "-c", f"kill -STOP {python} && touch --date='2 minutes ago' /dev/shm/healthy")
    assert program.run(*health_check).returncode == 1
    program.output("sh", "-c", f"kill -CONT {python}")

    os.kill(program.pid(), signal.SIGTERM)
    program.wait()
    founder.wait_for_log(" left")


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


def test_a_rollout_keeps_all_workers_and_gives_them_only_their_own_join_string() -> None:
    _, _, _, workers, _ = yaml.safe_load_all(MANIFEST)
    assert workers["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"] == 0
    assert re.findall(r"zmesh-join[\w-]*", json.dumps(workers)) == ["zmesh-join-ephemeral"]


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


def specs_of(*kinds: str) -> dict[str, dict]:
    return {each["metadata"]["name"]: each["spec"] for each in yaml.safe_load_all(MANIFEST) if each["kind"] in kinds}


def test_kubernetes_updates_one_set_of_voters_and_keeps_voters_apart() -> None:
    voters = specs_of("StatefulSet")
    strategies = {name: spec.get("updateStrategy") for name, spec in voters.items()}
    assert strategies == {"zmesh-founder": {"type": "OnDelete"}, "zmesh-node": None}
    # kubectl refuses this command for the strategy OnDelete.
    assert "rollout status statefulset/zmesh-founder" not in MANIFEST
    for spec in voters.values():
        assert [claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"]] == ["data"]
        rules = spec["template"]["spec"]["affinity"]["podAntiAffinity"]
        (rule,) = rules["preferredDuringSchedulingIgnoredDuringExecution"]
        assert rule["podAffinityTerm"]["topologyKey"] == "kubernetes.io/hostname"
        avoided = rule["podAffinityTerm"]["labelSelector"]["matchLabels"]
        assert all(avoided.items() <= other["template"]["metadata"]["labels"].items() for other in voters.values())


def test_kubernetes_pulls_a_new_image_with_the_tag_latest() -> None:
    # That is the default of Kubernetes, on which a deploy with 'kubectl rollout restart' relies.
    for spec in specs_of("StatefulSet", "Deployment").values():
        (container,) = spec["template"]["spec"]["containers"]
        assert "imagePullPolicy" not in container


def test_all_pods_have_the_settings_of_a_restricted_namespace() -> None:
    for spec in specs_of("StatefulSet", "Deployment").values():
        pod = spec["template"]["spec"]
        (container,) = pod["containers"]
        assert pod["securityContext"]["runAsNonRoot"]
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        }
