"""What only an attached client meets: its node restarts, stalls, or cannot honour its settings."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from types import SimpleNamespace

import pytest

import zmesh
from tests.client.conftest import Worker
from tests.client.test_client import Hanging, approve, count, share
from tests.support.real_meshes import LOOPBACK, PATIENCE_S, config, run, until
from zmesh.client import attachment, pool
from zmesh.client.connection import TimeLimits
from zmesh.node.clients.messages import Op, Request
from zmesh.tools.command_server import serving_commands
from zmesh.tools.framework.command_socket import SOCKET_NAME

ATTACHED = "<BlockingClient, attached>"
JOINED = "<BlockingClient, joined>"
# A loaded machine can take far longer to restart a node than a client usually waits.
RESTART_PATIENCE = zmesh.Timings(suspect_after_s=20.0, dead_after_s=30.0, least_wait_s=2 * PATIENCE_S)
MODULE = """
import zmesh

@zmesh.function
def share(whole: int, parts: int = 2) -> int:
    return whole // parts
"""


@contextlib.contextmanager
def zmesh_node(home: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    (home.parent / "sharing.py").write_text(MODULE)
    settings = ["--home", str(home), "--listen", LOOPBACK, "--preset", "patient", "--json"]
    command = [Path(sys.executable).with_name("zmesh-node"), "--agent", "sharing", *settings, *options]
    variables = os.environ | {"ZMESH_MDNS": "no"}
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=home.parent, env=variables, text=True, **pipes) as node:
        try:
            next(line for line in node.stdout if '"banner"' in line)
            yield node
        finally:
            node.kill()


@contextlib.contextmanager
def stalled(worker) -> Iterator[None]:
    has_stalled = threading.Event()
    may_continue = threading.Event()
    worker.loop.call_soon_threadsafe(lambda: (has_stalled.set(), may_continue.wait()))
    has_stalled.wait()
    try:
        yield
    finally:
        may_continue.set()


def timeout_from_node(call: Callable[[], object]) -> str:
    """The text of the node's ``RequestTimeout``. On a loaded machine, the client may give up on the node first."""
    until_s = time.monotonic() + PATIENCE_S
    while True:
        with pytest.raises(zmesh.RequestTimeout) as caught:
            call()
        text = str(caught.value)
        if time.monotonic() > until_s or not ("not responding" in text or "no answer from" in text):
            return text


def start_own_node(mesh: zmesh.BlockingClient) -> None:
    """For a client whose node has stopped: a call waits for half of its timeout, and then starts a node."""
    with contextlib.suppress(zmesh.RequestTimeout, zmesh.UnknownFunction):
        mesh.remote(share, timeout_s=0.2)(2)
    run(until(lambda: repr(mesh) == JOINED, "the client's node has joined"))


@pytest.mark.slow
def test_a_client_of_zmesh_node_outlasts_its_stall_and_its_death(tmp_path):
    home = tmp_path / "home"
    with zmesh.connect(config(home, None)) as mesh, ThreadPoolExecutor(1) as threads:
        halve = mesh.remote(share, timeout_s=PATIENCE_S)
        with zmesh_node(home) as node:
            assert halve(2) == 1
            assert repr(mesh) == ATTACHED
            node.send_signal(signal.SIGSTOP)
            with zmesh.connect(config(home, None)) as late:
                with pytest.raises(zmesh.RequestTimeout, match=r"after 0\.2 s: .* is running but not responding"):
                    late.remote("share", timeout_s=0.2)(2)
                call = threads.submit(late.remote(share, timeout_s=PATIENCE_S), 4)
                node.send_signal(signal.SIGCONT)
                assert call.result() == 2
        with zmesh_node(home):
            assert halve(6) == 3
            assert repr(mesh) == ATTACHED


def test_a_call_waits_for_a_node_that_restarts(make_worker):
    worker = make_worker()
    worker.serve(share)
    with zmesh.connect(config(worker.home, None)) as mesh, ThreadPoolExecutor(1) as threads:
        assert mesh.remote(share)(2) == 1
        worker.stop_accepting()
        call = threads.submit(mesh.remote(share), 4)
        assert not isinstance(_outcome(call, 0.3), int)
        worker.accept()
        assert call.result() == 2
        assert worker.members() == ["worker"]


def test_many_idle_connections_to_a_node_that_has_restarted_fail_no_call(make_worker):
    worker = make_worker()
    worker.serve(share, count)
    with zmesh.connect(config(worker.home, None)) as mesh:
        streams = [mesh.remote(count)(1) for _ in range(20)]
        assert [next(each) for each in streams] == [0] * 20  # each has its own connection
        assert [list(each) for each in streams] == [[]] * 20
        worker.stop_accepting()
        worker.accept()
        assert mesh.remote(share)(2) == 1


def test_a_call_waits_for_the_functions_of_a_node_that_is_starting(make_worker):
    worker = make_worker(accepts_clients=False)
    worker.serve(share)
    worker.accept(is_ready=False)
    with zmesh.connect(config(worker.home, None)) as mesh, ThreadPoolExecutor(2) as threads:
        early = threads.submit(lambda: list(mesh.remote("count")(2)))
        unknown = threads.submit(mesh.remote("nothing"))
        assert mesh.remote(share)(2) == 1
        assert "worker is still starting" in timeout_from_node(lambda: next(mesh.remote(count, timeout_s=0.2)(1)))
        worker.serve(count)
        assert early.result() == [0, 1]
        worker.clients.mark_ready()
        assert isinstance(unknown.exception(), zmesh.UnknownFunction)


def test_a_blocking_call_in_the_loop_of_the_accepting_node_does_not_wait_for_that_loop(make_worker):
    async def handler() -> str:
        with zmesh.connect(config(worker.home, None)) as mesh:
            assert mesh.remote(share)(2) == 1
            return repr(mesh)

    make_worker("other", accepts_clients=False).serve(share)
    worker = make_worker()
    worker.serve()
    assert worker.do(handler()) == JOINED


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--workers", "1")])
def test_no_call_fails_while_zmesh_node_is_stopped_and_started(tmp_path, options):
    def call_until_stopped() -> None:
        while not must_stop.is_set():
            results.append(mesh.remote(share, timeout_s=4 * PATIENCE_S)(2))

    def wait_for_more_results() -> None:
        wanted = len(results) + 20
        run(until(lambda: len(results) > wanted or any(each.done() for each in callers), "calls are answered"))

    home = tmp_path / "home"
    must_stop = threading.Event()
    results: list[int] = []
    with zmesh.connect(config(home, None, timings=RESTART_PATIENCE)) as mesh, ThreadPoolExecutor(3) as threads:
        try:
            with zmesh_node(home, *options) as node:
                callers = [threads.submit(call_until_stopped) for _ in range(3)]
                wait_for_more_results()
                node.terminate()
                node.communicate()
            with zmesh_node(home, *options) as node:
                wait_for_more_results()
                must_stop.set()
                assert [each.result() for each in callers] == [None] * 3
                node.terminate()
                node.communicate()
        finally:
            must_stop.set()


def _outcome(future, timeout_s: float) -> object:
    try:
        return future.result(timeout_s)
    except TimeoutError as error:
        return error


def test_a_node_that_shuts_down_finishes_open_calls_and_hands_over_the_rest(make_worker):
    release = asyncio.Event()
    started = []

    async def slow(x: int) -> int:
        started.append(x)
        await release.wait()
        return x

    worker = make_worker(accepts_clients=False)
    worker.serve(slow, approve)
    first = make_worker("first", bootstrap=worker.network.info().addresses, grace_period_s=PATIENCE_S)
    first.serve()
    with zmesh.connect(config(worker.home, None)) as mesh, ThreadPoolExecutor(3) as threads:
        job = mesh.remote(approve).spawn(7)
        watch = job.watch()
        next(status for status in watch if status.question)
        results = threads.submit(list, mesh.remote(slow, ahead=4).map(range(20)))
        worker.until(lambda: len(started) == 4, "the first calls have begun")
        stopping = threads.submit(first.do, first.clients.drain())
        worker.until(lambda: not list(worker.home.glob("*/nodes/first/clients")), "the node no longer listens")
        worker.accept()
        worker.loop.call_soon_threadsafe(release.set)
        assert results.result() == sorted(started) == list(range(20))
        stopping.result()
        job.answer(True)
        assert list(watch)[-1].state is zmesh.JobState.DONE


def test_a_call_that_its_node_has_lost_is_repeated_only_if_it_is_idempotent(make_worker):
    hanging = Hanging()
    worker = make_worker()
    worker.serve(hanging.hang)
    with zmesh.connect(config(worker.home, None)) as mesh, ThreadPoolExecutor(2) as threads:
        plain = threads.submit(mesh.remote(hanging.hang))
        idempotent = threads.submit(mesh.remote(hanging.hang, idempotent=True))
        hanging.expect("began", 2)
        worker.stop_accepting()
        hanging.expect("cancelled", 2)
        worker.accept()
        hanging.expect("began")
        assert isinstance(plain.exception(), zmesh.PeerLost)
        assert "may have run" in str(plain.exception())
        mesh.close()
        assert isinstance(idempotent.exception(), zmesh.NotJoined)


def test_a_client_falls_back_to_its_own_node_and_returns_to_the_machines(make_worker):
    worker = make_worker()
    worker.serve(share, count)
    with zmesh.connect(config(worker.home, None)) as mesh:
        assert mesh.remote(share)(2) == 1
        worker.stop_accepting()
        start_own_node(mesh)
        stream = mesh.remote(count, ahead=1)(10)
        assert next(stream) == 0
        assert repr(mesh) == JOINED
        worker.accept()
        while repr(mesh) != ATTACHED:
            assert mesh.remote(share)(2) == 1
        assert list(stream) == list(range(1, 10))
        assert worker.departures(1) == [True]


def test_calls_still_wait_for_a_restart_after_an_impatient_one_has_started_a_node(make_worker):
    worker = make_worker()
    worker.serve(share)
    with zmesh.connect(config(worker.home, None, timings=RESTART_PATIENCE)) as mesh, ThreadPoolExecutor(4) as threads:
        assert mesh.remote(share)(2) == 1
        worker.leave()
        start_own_node(mesh)
        patient = {"timeout_s": 2 * PATIENCE_S}
        calls = [
            threads.submit(mesh.remote(share, **patient), 4),
            threads.submit(lambda: list(mesh.remote(share, **patient).map([2, 4, 6]))),
            threads.submit(lambda: list(mesh.remote(count, **patient)(2))),
            threads.submit(lambda: next(mesh.remote("count", **patient)(2))),
        ]
        assert not wait(calls, timeout=0.5).done
        worker.accepts_clients = False
        worker.serve()
        worker.accept(is_ready=False)
        worker.serve(share, count)
        assert [each.result() for each in calls] == [2, [1, 2, 3], [0, 1], 0]


@pytest.mark.parametrize(
    ("timeout_s", "has_missed", "waits_s"), [(60.0, False, 10), (8.0, False, 4), (60.0, True, 10), (8.0, True, 8)]
)
def test_how_long_a_client_waits_for_a_restart(make_worker, monkeypatch, timeout_s, has_missed, waits_s):
    def search() -> float:
        began = clock.now
        limits = TimeLimits(time.monotonic(), math.inf, timeout_s)
        for delay_s in attaching.search(Request(Op.CALL, "share"), limits, has_missed=has_missed):
            clock.now += delay_s
        return clock.now - began

    worker = make_worker()
    worker.serve()
    attaching = attachment.Attachment(config(worker.home, None, preset="lan"))
    connections = pool.ConnectionPool()
    connection = connections.open(attaching.search(Request(Op.CALL), TimeLimits.of(Request(Op.CALL), PATIENCE_S)))
    connections.release(connection, is_reusable=False)
    worker.stop_accepting()
    clock = SimpleNamespace(now=1.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(attachment, "time", clock)
    assert search() == pytest.approx(waits_s, abs=0.15)
    assert search() == pytest.approx(min(waits_s, 10 - waits_s), abs=0.25)  # the 10 s are for all calls together


def test_a_refusal_is_forgotten_once_its_node_is_gone(make_worker):
    worker = make_worker()
    worker.serve()
    attaching = attachment.Attachment(config(worker.home, None, zone="north"))

    def refusal() -> str:
        request = Request(Op.CALL)
        assert pool.ConnectionPool().open(attaching.search(request, TimeLimits.of(request, PATIENCE_S))) is None
        return attaching.refusal

    assert "zone" in refusal()
    worker.stop_accepting()
    assert refusal() == attachment.NO_NODE


def test_a_stalled_node_is_waited_for_until_the_timeout_of_the_call(make_worker):
    async def wait_in_vain(mesh: zmesh.AsyncClient) -> None:
        async with mesh:
            await mesh.functions()
            with stalled(worker), pytest.raises(zmesh.RequestTimeout, match=r"share timed out after 0.1 s: no answer"):
                await mesh.remote(share, timeout_s=0.1)(2)

    worker = make_worker()
    worker.serve(share)
    run(wait_in_vain(zmesh.AsyncClient(config(worker.home, None))))
    with zmesh.connect(config(worker.home, None)) as mesh:
        assert mesh.remote(share)(2) == 1
        with stalled(worker):
            with pytest.raises(zmesh.RequestTimeout, match=r"share timed out after 0.1 s: no answer from worker"):
                next(mesh.remote(share, timeout_s=0.1).map([2]))
            with pytest.raises(zmesh.RequestTimeout, match="is running but not responding"):
                mesh.remote("share", timeout_s=0.1)(2)
        assert mesh.remote(share)(2) == 1
    assert worker.members() == ["worker"]


def test_a_stalled_node_is_passed_over_for_another_one(make_worker):
    worker = make_worker()
    worker.serve(share)
    first = make_worker("a-first")
    first.serve()
    with stalled(first), zmesh.connect(config(worker.home, None)) as mesh:
        assert mesh.remote(share, timeout_s=PATIENCE_S)(2) == 1
        assert repr(mesh) == ATTACHED


@pytest.mark.parametrize(
    "settings", [{"node_id": "script"}, {"zone": "elsewhere"}, {"unix_sockets": False}, {"max_message_bytes": 2**30}]
)
def test_settings_that_the_node_cannot_honour_get_an_own_node(make_worker, settings):
    worker = make_worker()
    worker.serve(share)
    with zmesh.connect(config(worker.home, None).with_changes(**settings)) as mesh:
        assert mesh.remote(share)(2) == 1
        assert repr(mesh) == JOINED


def test_a_bootstrap_address_gets_an_own_node_unless_the_node_has_it(make_worker):
    other = make_worker("other", accepts_clients=False)
    other.serve(share)
    worker = make_worker()
    worker.serve()
    for addresses, state in ((worker.network.info().addresses, ATTACHED), (other.network.info().addresses, JOINED)):
        with zmesh.connect(config(worker.home, None, bootstrap=addresses)) as mesh:
            assert mesh.remote(share)(2) == 1
            assert repr(mesh) == state


def test_options_that_the_node_would_not_decode_are_refused_at_once():
    for options in ({"priority": 7}, {"to": zmesh.Capability("share", key=7)}, {"timeout_s": "1"}):
        with pytest.raises(zmesh.UsageError):
            zmesh.connect().remote(share, **options)


def test_a_result_that_came_in_time_counts_although_the_client_reads_it_late(make_worker, monkeypatch):
    async def report(context: zmesh.Context) -> bytes:
        context.progress(0.5, "half")
        await reported.wait()
        return bytes(100_000)  # more than one read

    def dawdle(_: zmesh.Progress) -> None:
        worker.loop.call_soon_threadsafe(reported.set)
        worker.do(worker.clients.drain())  # returns when the result has been sent
        monkeypatch.setattr(pool, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 2 * PATIENCE_S))

    reported = asyncio.Event()
    worker = make_worker()
    worker.serve(report)
    with zmesh.connect(config(worker.home, None)) as mesh:
        assert len(mesh.remote(report, timeout_s=PATIENCE_S, on_progress=dawdle)()) == 100_000


def test_a_client_waits_for_a_starting_node_until_its_own_default_timeout(make_worker):
    worker = make_worker(accepts_clients=False)
    worker.serve()
    worker.accept(is_ready=False)
    with zmesh.connect(config(worker.home, None).with_changes(request_timeout_s=0.5)) as mesh:
        assert "after 0.5 s: worker is still starting" in timeout_from_node(lambda: next(mesh.remote(count)(1)))


def test_a_client_does_not_attach_to_a_node_of_another_mesh(make_worker, tmp_path):
    founders = [Worker(tmp_path / mesh, f"{mesh}-ca", accepts_clients=False, mesh=mesh) for mesh in ("live", "lab")]
    with contextlib.ExitStack() as stack:
        invitations = []
        for founder in founders:
            stack.callback(founder.close)
            founder.serve()
            invitations.append(founder.do(_invite(founder.network)))
            member = make_worker(join=invitations[-1])
            member.serve()
            member.leave()
        live = make_worker(join=invitations[0])  # "lab" stays the machine's default, since it was joined last
        live.serve(share)
        with zmesh.connect(config(live.home, None)) as mesh, pytest.raises(zmesh.UnknownFunction):
            mesh.remote(share)(2)
        with zmesh.connect(config(live.home, None, mesh="live")) as mesh:
            assert mesh.remote(share)(2) == 1
            assert repr(mesh) == ATTACHED
        assert live.do(_meshes_with_a_command_socket(live.network)) == ["live"]


async def _meshes_with_a_command_socket(network: zmesh.AgentNetwork) -> list[str]:
    async with serving_commands(network, await network.register_agent()):
        return [path.parents[2].name for path in network.config.home.glob(f"*/nodes/*/{SOCKET_NAME}")]


async def _invite(network: zmesh.AgentNetwork) -> str:
    return network.invite()
