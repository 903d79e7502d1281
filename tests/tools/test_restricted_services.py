"""Under systemd's hardening, a program either works, or ends with one sentence that names the missing right."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from perf.harness.servers import free_port
from tests.support.sandbox import IS_SUPPORTED, restricted
from tests.tools.programs import PATIENCE_S, Program, command, environment, node_here, run_here, slow
from tests.tools.workers.applications import write_app

pytestmark = pytest.mark.skipif(not IS_SUPPORTED, reason="needs seccomp filters")
needs_root = pytest.mark.skipif(not IS_SUPPORTED or os.geteuid() != 0, reason="needs root")

WORKER = ("--agent", "app", "--workers", "1")
EVERYWHERE = ("--listen", "tcp://*:0")
NO_IP = "AF_INET=EAFNOSUPPORT AF_INET6=EAFNOSUPPORT"
# Each use of the library prints "works", or its error.
USES = """
import asyncio, sys, zmq, zmesh
from zmesh import patterns

def hub(bind="tcp://127.0.0.1:{port}", connect="tcp://localhost:{port}", context=None):
    with patterns.Hub(bind, context=context) as hub, patterns.HubPeer(connect, "peer", context=context) as peer:
        peer.send(b"hello")
        next(event for event in hub if isinstance(event, patterns.PeerMessage))

def hub_everywhere():
    hub("tcp://*:{port}")

def hub_by_ipc():
    hub("ipc://hub", "ipc://hub")

def hub_in_given_context():
    with zmq.Context() as context:
        hub(context=context)

def ipv6_client():
    patterns.LazyPirateClient("tcp://[::1]:{port}").close()

def client_with_source():
    patterns.LazyPirateClient("tcp://127.0.0.1:0;127.0.0.1:{port}").close()

def shared_client():
    patterns.SharedClient("tcp://127.0.0.1:{port}").close()

def node():
    async def main():
        async with zmesh.AgentNetwork():
            pass
    zmesh.run(main())

def frontend():
    from zmesh.transport.curve_router import CurveRouter
    async def main():
        CurveRouter("127.0.0.1", {port}, zmq.curve_keypair()[1], None)
    asyncio.run(main())

def client():
    with zmesh.connect() as mesh:
        mesh.state.put("key", b"value")

for name in sys.argv[1:]:
    try:
        globals()[name]()
        print("works")
    except zmesh.ConfigurationError as error:
        print(error)
"""


def run_restricted(home: Path, restrictions: str, arguments: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        restricted(restrictions.split(), arguments),
        env=environment(home),
        cwd=home,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )


def outcomes_of(home: Path, restrictions: str, uses: str) -> list[str]:
    ended = run_restricted(home, restrictions, [sys.executable, "-c", USES.format(port=free_port()), *uses.split()])
    assert ended.returncode == 0, ended.stderr
    outcomes = ended.stdout.splitlines()
    assert len(outcomes) == len(uses.split())
    return outcomes


@pytest.mark.parametrize(
    ("restrictions", "arguments", "right"),
    [
        ("AF_NETLINK=EAFNOSUPPORT", (), "AF_NETLINK"),
        ("files=40", WORKER, "limit of 40 open files"),
        pytest.param("tasks=8", WORKER, "TasksMax", marks=needs_root),
        *slow(
            ("AF_NETLINK=EPERM", EVERYWHERE, "AF_NETLINK"),
            ("AF_INET=EPERM", (), "AF_INET socket"),
            ("AF_INET=EPERM", (*EVERYWHERE, "--http", "127.0.0.1:0"), "AF_INET socket"),
            ("AF_INET6=EAFNOSUPPORT", ("--listen", "tcp://[::1]:0"), "AF_INET6"),
            (NO_IP, EVERYWHERE, "AF_INET socket"),
            ("@resources=EPERM", WORKER, "sched_setscheduler"),
            ("bind=EPERM", EVERYWHERE, "SocketBindAllow"),
            ("files=5", (), "limit of 5 open files"),
        ),
    ],
)
def test_a_node_without_a_right_ends_with_one_sentence(
    tmp_path: Path, restrictions: str, arguments: tuple[str, ...], right: str
) -> None:
    write_app(tmp_path)
    ended = run_restricted(tmp_path, restrictions, command("zmesh-node", *arguments))
    (sentence,) = ended.stderr.splitlines()
    assert (ended.returncode, right in sentence) == (2, True), sentence


def test_a_node_that_cannot_notify_systemd_ends_instead_of_being_awaited_forever(tmp_path: Path) -> None:
    arguments = ["env", f"NOTIFY_SOCKET={tmp_path / 'notify'}", *command("zmesh-node")]
    ended = run_restricted(tmp_path, "AF_UNIX=EAFNOSUPPORT", arguments)
    assert ended.returncode == 2
    assert ended.stderr.splitlines()[-1].startswith("zmesh-node: this process cannot open an AF_UNIX socket")


@pytest.mark.parametrize(
    ("restrictions", "uses", "right"),
    [
        ("AF_NETLINK=EAFNOSUPPORT", "hub client_with_source node frontend client", "AF_NETLINK"),
        ("@resources=EPERM", "hub hub_in_given_context shared_client node frontend client", "sched_setscheduler"),
        ("files=8", "hub hub_in_given_context shared_client node client", "ulimit -n"),
        pytest.param("tasks=3", "hub hub_in_given_context shared_client node frontend", "TasksMax", marks=needs_root),
        ("AF_INET6=EPERM", "ipv6_client", "AF_INET6"),
        ("AF_UNIX=EPERM", "hub_by_ipc", "AF_UNIX"),
        *slow(
            ("AF_NETLINK=EPERM", "hub client_with_source node frontend client", "AF_NETLINK"),
            (NO_IP, "hub hub_everywhere shared_client node frontend client", "AF_INET socket"),
            ("eventfd2=EPERM", "hub", "eventfd2"),
            ("epoll_create1=EPERM", "hub hub_in_given_context", "epoll_create1"),
        ),
    ],
)
def test_a_library_without_a_right_raises(tmp_path: Path, restrictions: str, uses: str, right: str) -> None:
    run_here("zmesh", "init", home=tmp_path)
    assert [outcome for outcome in outcomes_of(tmp_path, restrictions, uses) if right not in outcome] == []


@pytest.mark.parametrize(
    ("restrictions", "uses"),
    [
        ("AF_INET6=EPERM", "hub hub_everywhere"),
        ("AF_NETLINK=EAFNOSUPPORT", "hub_everywhere hub_by_ipc"),
        *slow(("AF_INET6=EAFNOSUPPORT", "hub hub_everywhere"), ("AF_INET=EPERM", "hub"), (NO_IP, "hub_by_ipc")),
    ],
)
def test_the_patterns_work_without_what_they_do_not_need(tmp_path: Path, restrictions: str, uses: str) -> None:
    assert set(outcomes_of(tmp_path, restrictions, uses)) == {"works"}


@pytest.mark.sweep
@pytest.mark.parametrize(
    "limit",
    [
        *(f"files={count}" for count in (21, *range(5, 21), *range(22, 70, 3))),
        *(pytest.param(f"tasks={count}", marks=needs_root) for count in range(1, 14)),
    ],
)
def test_no_limit_aborts_the_process(tmp_path: Path, limit: str) -> None:
    for outcome in outcomes_of(tmp_path, limit, "hub hub_in_given_context shared_client node"):
        assert outcome == "works" or "ulimit -n" in outcome or "TasksMax" in outcome or "open files" in outcome


@pytest.mark.parametrize(
    "restrictions",
    [
        "AF_INET6=EPERM AF_UNIX=EAFNOSUPPORT @chown=EPERM",
        pytest.param("proc=pid writable={home}", marks=needs_root),
        *slow("AF_INET6=EAFNOSUPPORT", "AF_UNIX=EPERM memfd_create=EPERM"),
    ],
)
def test_a_node_serves_without_what_it_does_not_need(tmp_path: Path, restrictions: str) -> None:
    write_app(tmp_path)
    arguments = command("zmesh-node", "--json", *WORKER)
    with Program(restricted(restrictions.format(home=tmp_path).split(), arguments), home=tmp_path) as node:
        assert node.event("banner")["workers"]
        called = run_here("zmesh", "call", "whoami", "--timeout", str(PATIENCE_S), home=tmp_path)
        assert called.returncode == 0, called.stderr
        node.signal(signal.SIGTERM)
        code, errors = node.wait()
        assert (code, "Traceback" in errors) == (0, False), errors


@pytest.mark.parametrize("restriction", ["AF_INET6=EPERM", *slow("AF_INET=EAFNOSUPPORT")])
def test_a_machine_with_one_ip_version_joins_a_mesh(tmp_path: Path, restriction: str) -> None:
    with node_here(tmp_path / "desk", "--name", "desk") as desk:
        listen = "tcp://127.0.0.1:0" if restriction.startswith("AF_INET6") else "tcp://[::ffff:127.0.0.1]:0"
        arguments = command("zmesh-node", "--json", "--name", "board", "--listen", listen, "--join", desk.invite())
        (tmp_path / "board").mkdir()
        with Program(restricted([restriction], arguments), home=tmp_path / "board") as board:
            board.event("banner")
            assert board.type("request echo@desk hello")["event"] == "result"


def test_a_command_without_unix_sockets_joins_the_mesh_itself(tmp_path: Path) -> None:
    with node_here(tmp_path, "--name", "desk"):
        ended = run_restricted(tmp_path, "AF_UNIX=EAFNOSUPPORT", command("zmesh", "members"))
    assert (ended.returncode, "desk" in ended.stdout) == (0, True), ended.stderr


@needs_root
def test_background_work_at_the_limit_of_tasks_is_reported_and_recovers(tmp_path: Path) -> None:
    program = """
        import asyncio, contextlib, threading, zmesh

        async def main():
            async with zmesh.AgentNetwork() as network:
                release = threading.Event()
                with contextlib.suppress(RuntimeError):
                    while True:
                        threading.Thread(target=release.wait, daemon=True).start()

                @zmesh.function
                def blocking() -> None: ...

                await network.serve(blocking)
                with contextlib.suppress(zmesh.HandlerFailed):
                    await network.remote(blocking)()

                @zmesh.function(durable=True)
                async def job() -> None: ...

                await network.serve(job)
                spawning = asyncio.ensure_future(network.remote(job).spawn())
                async for incident in network.incidents():
                    if incident.kind == "no_more_threads":
                        print(incident.reason)
                        break
                release.set()
                await spawning

        zmesh.run(main())
    """
    ended = run_restricted(tmp_path, "tasks=30", [sys.executable, "-c", textwrap.dedent(program)])
    assert (ended.returncode, "TasksMax" in ended.stdout) == (0, True), ended.stderr
    assert "TasksMax" in ended.stderr, "the log has the error of the call"
    assert "report this bug" not in ended.stderr
