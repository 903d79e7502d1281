"""Real processes of the last release and of today's version in one home: each refuses the other, and says why."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import zmesh
from tests.released.releases import LATEST
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import in_loop
from tests.tools.programs import PATIENCE_S, ROOT, command, config_of, environment, run, soon, start_node
from zmesh.security.keystore import Keystore

pytestmark = pytest.mark.slow

APP = """
import os, zmesh

@zmesh.function
def pid() -> int:
    return os.getpid()
"""
CLIENT = """
import zmesh
with zmesh.connect() as mesh:
    print(mesh.remote("pid")())
"""
OLD = "runs zmesh 0.11 or earlier"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return source_of(LATEST, tmp_path_factory.mktemp("release"))


@pytest.fixture
def home(tmp_path):
    home = tmp_path / "home"
    home.mkdir()
    (home / "app.py").write_text(APP)
    return home


@contextlib.contextmanager
def node_of(source, home, *arguments):
    with start_node(home, *arguments, more={"PYTHONPATH": str(source)}) as node:
        node.event("banner")
        yield node


def run_with(source, home, line):
    variables = environment(home, {"PYTHONPATH": str(source)})
    return subprocess.run(
        line, env=variables, cwd=home, capture_output=True, text=True, check=False, timeout=PATIENCE_S
    )


def pid_of(home, name):
    (pid,) = [node.pid for node in Keystore(home, "default").running() if node.node_id == name]
    return pid


def contents(home):
    """The files that a starting node would write. A running node rewrites some others by itself."""
    files = [*home.glob("*/nodes/*/identity.msgpack"), *home.glob("*/nodes/*/incarnation")]
    return sorted(home.glob("*/nodes/*")), {path: path.read_bytes() for path in files}


def test_a_node_refuses_to_start_beside_a_released_one_until_that_has_ended(release, home):
    with node_of(release, home, "--name", "desk"):
        process = f"the node 'desk' on this machine (process {pid_of(home, 'desk')})"
        before = contents(home)
        for arguments in [], ["--name", "desk"], ["--agent", "app", "--workers", "1"]:
            refused = run("zmesh-node", *arguments, home=home)
            assert refused.returncode == 2
            assert refused.stderr.decode() == (
                f"zmesh-node: {process} {OLD}, but this node runs 0.12, and a mesh runs one version. "
                f"To upgrade {process}: stop zmesh, install 0.12, and start it again\n"
            )
        assert contents(home) == before
    # The node was killed, so its announcement is still there.
    assert (home / "default/nodes/desk/running.json").exists()
    with node_of(ROOT, home, "--name", "desk/2"):
        assert run("zmesh", "doctor", home=home).stdout.count(OLD.encode()) == 0


def test_doctor_and_backup_work_beside_a_released_node_and_other_commands_fail(release, home, tmp_path):
    with node_of(release, home, "--name", "desk"):
        assert run_with(release, home, command("zmesh", "state", "put", "colour", "red")).returncode == 0
        doctor = run("zmesh", "doctor", home=home)
        assert doctor.returncode == 1
        assert f"the node 'desk' on this machine (process {pid_of(home, 'desk')}) {OLD}" in doctor.stdout.decode()

        backup = run("zmesh", "--home", str(home), "backup", str(tmp_path / "backup"), home=home)
        assert (backup.returncode, backup.stderr) == (0, b"")
        assert b"desk (running)" in backup.stdout

        members = run("zmesh", "members", home=home)
        assert (members.returncode, members.stdout) == (2, b"")
        assert f"the node 'desk' on this machine {OLD}, but this command runs 0.12" in members.stderr.decode()

    restored = tmp_path / "restored"
    restored.mkdir()
    assert run("zmesh", "restore", str(tmp_path / "backup"), home=restored).returncode == 0
    with node_of(ROOT, restored, "--name", "desk"):
        assert run("zmesh", "state", "get", "colour", home=restored).stdout.strip() == b"red"


@in_loop
async def test_clients_of_today_fail_at_a_released_node(release, home):
    text = f"the node 'desk' on this machine.* {OLD}, but this client runs 0.12"
    with node_of(release, home, "--name", "desk"):
        # Without Unix sockets, a client starts a node of its own.
        for config in config_of(home), config_of(home, unix_sockets=False):
            with pytest.raises(zmesh.ConfigurationError, match=text), zmesh.connect(config) as mesh:
                mesh.state.get("colour")
            with pytest.raises(zmesh.ConfigurationError, match=text):
                async with zmesh.AsyncClient(config) as client:
                    await client.state.get("colour")


def test_a_released_client_fails_at_todays_node(release, home):
    with node_of(ROOT, home, "--name", "desk", "--agent", "app"):
        client = run_with(release, home, [sys.executable, "-c", CLIENT])
    error = client.stderr.splitlines()[-1]
    assert f"ConfigurationError: this client {OLD}, but the node 'desk' on this machine runs 0.12" in error


def test_doctor_names_a_released_node_that_was_started_beside_todays(release, home):
    with (
        node_of(ROOT, home, "--name", "desk"),
        start_node(home, "--name", "desk/late", more={"PYTHONPATH": str(release)}),
    ):
        # The released node prints its banner only after it has waited in vain for the other one.
        soon(lambda: len(Keystore(home, "default").running()) == 2, "the released node does not start")
        doctor = run("zmesh", "doctor", home=home)
        assert doctor.returncode == 1
        assert f"(process {pid_of(home, 'desk/late')}) {OLD}" in doctor.stdout.decode()
        assert run("zmesh", "request", "echo", "hi", home=home).stdout == b"hi"


def test_commands_name_a_released_machine_that_refuses_them(release, home, tmp_path):
    laptop = tmp_path / "laptop"
    mismatch = f"{OLD}, but machine laptop runs 0.12"
    with node_of(release, home, "--name", "desk"):
        invitation = run_with(release, home, command("zmesh", "invite")).stdout.strip()
        with node_of(ROOT, laptop, "--name", "laptop", "--join", invitation) as node:
            assert mismatch in node.event("incident", kind="wrong_version")["reason"]
            findings = run("zmesh", "doctor", home=laptop).stdout.decode().splitlines()
            assert [index for index, line in enumerate(findings) if mismatch in line] == [0]

        # Without a node on their machine, commands join as clients. Only the refusal can end this timeout in time.
        members = run("zmesh", "members", "--timeout", str(10 * PATIENCE_S), home=laptop)
        assert members.returncode == 3
        assert f"{OLD}, but machine laptop" in members.stderr.decode()
        assert OLD.encode() in run("zmesh", "doctor", "--timeout", "3", home=laptop).stdout


def install(link: Path, source: Path):
    """Replace the files behind an import path, as pip does."""
    new = link.with_name("new")
    new.symlink_to(source)
    new.replace(link)


def test_a_supervisor_starts_no_worker_while_another_version_is_installed(release, home, tmp_path):
    installed = tmp_path / "installed"
    install(installed, ROOT)
    with node_of(installed, home, "--name", "desk", "--agent", "app", "--workers", "1") as node:
        worker_pid = node.event("worker_started")["pid"]
        install(installed, release)
        node.signal(signal.SIGHUP)
        reason = node.event("incident", kind="worker_restart_failed")["reason"]
        assert reason.startswith(f"the old workers keep running, because a new worker {OLD}, but the node 'desk' runs")
        assert run_with(ROOT, home, [sys.executable, "-c", CLIENT]).stdout == f"{worker_pid}\n"

        os.kill(worker_pid, signal.SIGKILL)
        node.expect(lambda event: event["event"] == "worker_exited" and OLD in event["reason"])
        seen = len(node.events)
        install(installed, ROOT)
        node.expect(lambda event: event["event"] == "worker_started", since=seen)


def test_a_worker_refuses_a_released_supervisor(release, home, tmp_path):
    installed = tmp_path / "installed"
    install(installed, release)
    with node_of(installed, home, "--name", "desk", "--agent", "app", "--workers", "1") as node:
        worker_pid = node.event("worker_started")["pid"]
        install(installed, ROOT)
        # Workers are forked from the fork server, so they run today's version only once that has been replaced.
        fork_server = int(subprocess.check_output(["ps", "-o", "ppid=", "-p", str(worker_pid)]))
        os.kill(fork_server, signal.SIGKILL)
        os.kill(worker_pid, signal.SIGKILL)
        text = f"the supervisor on this machine {OLD}, but this worker runs 0.12"
        node.expect(lambda event: event["event"] == "worker_exited" and text in event["reason"])


@pytest.mark.parametrize("is_upgrade", [True, False], ids=["upgrade", "downgrade"])
def test_a_store_process_is_not_replaced_by_one_of_another_version(release, home, tmp_path, is_upgrade):
    first, second = (release, ROOT) if is_upgrade else (ROOT, release)
    installed = tmp_path / "installed"
    install(installed, first)
    with node_of(installed, home, "--name", "desk", "--agent", "app") as node:
        write = command("zmesh", "state", "put", "colour", "red", "--strong", "--timeout", "60")
        assert run_with(first, home, write).returncode == 0
        keystore = Keystore(home, "default")
        soon(lambda: "desk/store" in [each.node_id for each in keystore.running()], "the store process does not start")
        install(installed, second)
        os.kill(pid_of(home, "desk/store"), signal.SIGKILL)
        if is_upgrade:
            node.error(f"the zmesh-node on this machine {OLD}, but its new store process runs 0.12")
        else:
            node.error(f"this process keeps running the Raft replica, because a new process for desk/store {OLD}")
        assert run_with(first, home, write).returncode == 0
