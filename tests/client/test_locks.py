"""Locks of clients exclude each other, and end with their connection."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

import zmesh
from tests.client.apis import Awaiting, output_of_client
from tests.client.conftest import Worker
from tests.support.lock_losses import WRITES, revoke
from tests.support.real_meshes import PATIENCE_S, config, node_of
from tests.tools.programs import soon, start_node
from zmesh.base.system import socket_path
from zmesh.node.clients.messages import SOCKET_NAME, nodes_directory
from zmesh.state.strong.locks import lease_in
from zmesh.testing import inspect_node


@pytest.mark.parametrize("api_kind", ["blocking", "async", "network", "blocking-own-node", "async-own-node"])
def test_lock_has_one_holder_and_its_fence_ends_with_it(api, caplog):
    report = api.state.strong("report", str)
    lock = api.coordinator.lock("door", timeout_s=0)
    assert lock.fencing_token == 0
    tokens = []
    for _ in range(2):
        with lock:
            assert lock.is_held
            assert not lock.is_lost
            tokens.append(lock.fencing_token)
            report.put("on time", fence=lock.fence)
            with pytest.raises(zmesh.RequestTimeout, match=f"not become free .* 'door' .* process {os.getpid()} on"):
                api.coordinator.lock("door", timeout_s=0).acquire()
            with pytest.raises(zmesh.UsageError, match="already held"):
                lock.acquire()
        assert not lock.is_held
        with pytest.raises(zmesh.LockLost):
            report.put("too late", fence=lock.fence)
    assert tokens[0] < tokens[1]
    assert report.get() == "on time"
    assert "is lost" not in caplog.text


def test_threads_of_one_client_exclude_each_other(api):
    total = api.state.key("total", int)

    def increment(_):
        with api.coordinator.lock("total"):
            total.put((total.get() or 0) + 1)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(increment, range(12)))
    assert total.get() == 12


@pytest.mark.parametrize("api_kind", ["blocking", "async"])
def test_lock_outlasts_restarts_of_its_node(api, node, make_worker, caplog):
    with api.coordinator.lock("door", ttl_s=600, timeout_s=0, raise_if_lost=True) as lock:
        for is_graceful in (True, False):
            if is_graceful:
                node.do(node.clients.drain())
            renewed_until = lock.held_until
            node.leave()
            node = make_worker()
            node.serve()
            node.until(lambda until=renewed_until: lock.held_until > until, "the next node has renewed the lease")
            api.state.strong("report").put(b"on time", fence=lock.fence)
            with pytest.raises(zmesh.RequestTimeout, match=f"the process {os.getpid()} on the machine worker"):
                node.do(node.network.coordinator.lock("door", timeout_s=0).acquire())
    assert node.do(node.network.coordinator.holders()) == []
    assert "lost" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("api_kind", ["blocking", "async"])
def test_waiter_does_not_queue_behind_the_keys_that_its_killed_nodes_have_left(api_kind, make_worker):
    store = make_worker(accepts_clients=False, voter=True)
    store.serve()
    holder = store.network.coordinator.lock("door", ttl_s=600)
    store.do(holder.acquire())
    settings = config(store.home, None)
    client = zmesh.connect(settings) if api_kind == "blocking" else Awaiting(zmesh.AsyncClient(settings), store.loop)

    def waiting_nodes():
        queue, _ = store.do(node_of(store.network).state_host.strong.client.items("~lock/door/", PATIENCE_S))
        return {entry.value.decode() for entry in queue} - {"worker"}

    with ThreadPoolExecutor(1) as thread, client as api, ExitStack() as programs:
        nodes = {name: programs.enter_context(start_node(store.home, "--name", name, "--no-voter")) for name in "abc"}
        soon(lambda: len(list(store.home.glob("*/nodes/*/clients"))) == 3, "the nodes accept no clients")
        lock = api.coordinator.lock("door", ttl_s=600)
        waiter = thread.submit(lambda: lock.acquire().is_held)
        for _ in range(2):
            (name,) = soon(lambda: waiting_nodes() & nodes.keys(), "the client does not wait")
            nodes.pop(name).signal(signal.SIGKILL)
        soon(lambda: waiting_nodes() == nodes.keys(), "a killed node's key is still in the queue")
        store.do(holder.release())
        assert waiter.result(PATIENCE_S)
        lock.release()


@pytest.mark.parametrize("api_kind", ["blocking", "async"])
def test_lock_that_has_ended_during_a_restart_is_not_resumed(api, node, caplog):
    def lose(lock):
        node.stop_accepting()
        node.do(node_of(node.network).state_host.strong.client.revoke(lease_in(lock.fence), PATIENCE_S))
        node.accept()
        lock.lost()
        assert not lock.is_held

    with api.coordinator.lock("door", ttl_s=600) as lock:
        lose(lock)
    assert [record.levelname for record in caplog.records if "before its holder" in record.message] == ["ERROR"]
    (incident,) = inspect_node(node.network).incidents_of("lease_lost")
    assert f"{os.getpid()} has lost the lock 'door'" in incident.reason
    strict = api.coordinator.lock("door", ttl_s=600, raise_if_lost=True)
    with pytest.raises(zmesh.LockLost, match="'door' was lost before its holder had finished"), strict:
        lose(strict)
    with pytest.raises(ZeroDivisionError), strict:
        lose(strict) or 1 / 0


@pytest.mark.parametrize("api_kind", ["blocking", "async"])
def test_lock_is_lost_at_the_end_of_its_lease_while_the_next_node_is_silent(api, node):
    with api.coordinator.lock("door", ttl_s=2) as lock, socket.socket(socket.AF_UNIX) as silent:
        path = nodes_directory(node.network.config) / "silent" / SOCKET_NAME
        path.parent.mkdir()
        with socket_path(path) as name:
            silent.bind(name)
        silent.listen()
        node.stop_accepting()
        lock.lost()
        assert lock.is_lost
        silent.close()
        node.accept()


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_stopping_node_renews_locks_until_its_calls_have_ended(api, node):
    may_end = threading.Event()
    has_begun = threading.Event()

    def work() -> None:
        has_begun.set()
        may_end.wait(PATIENCE_S)

    node.serve(zmesh.function(work))
    with ThreadPoolExecutor(1) as threads, api.coordinator.lock("door", ttl_s=3) as lock:
        threads.submit(api.remote("work"))
        assert has_begun.wait(PATIENCE_S)
        draining = asyncio.run_coroutine_threadsafe(node.clients.drain(), node.loop)
        node.until(lambda: node.clients.is_closing, "the node is stopping")
        renewed_until = lock.held_until
        node.until(lambda: lock.held_until > renewed_until + 0.5, "a renewal")
        assert node.members() == ["worker"], "the client needs no node of its own"
        may_end.set()
        draining.result(PATIENCE_S)
        node.stop_accepting()
        node.accept()


@pytest.mark.parametrize("api_kind", ["blocking", "async"])
def test_closed_client_frees_its_lock(api, node):
    lock = api.coordinator.lock("door", ttl_s=600).acquire()
    api.close()
    lock.lost()
    node.do(node.network.coordinator.lock("door").acquire())


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_served_function_takes_a_lock_through_its_own_node(api, node):
    def visit() -> int:
        with zmesh.connect() as mesh, mesh.coordinator.lock("door", timeout_s=0):
            mesh.state.counter("visits").add()
            return mesh.state.counter("visits").value()

    node.serve(zmesh.function(visit))
    assert [api.remote("visit")() for _ in range(2)] == [1, 2]


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_lock_is_renewed_until_its_node_freezes(api, node):
    with api.coordinator.lock("door", ttl_s=3) as lock:
        first_end = lock.held_until
        node.until(lambda: lock.held_until > first_end, "a renewal")
        thaw = threading.Event()
        node.loop.call_soon_threadsafe(thaw.wait, PATIENCE_S)
        lock.lost()
        thaw.set()
        assert not lock.is_held


def test_ctrl_c_and_a_sudden_exit_leak_no_lock_and_a_fork_frees_none(make_worker):
    program = """
        import os, signal, sys

        held = mesh.coordinator.lock("door", ttl_s=600).acquire()
        if not os.fork():
            print(held.is_held, flush=True)
            held.release()
            os._exit(0)
        os.wait()
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        waiting = mesh.coordinator.lock("door", ttl_s=600)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.5)
            waiting.acquire()
        except KeyboardInterrupt:
            held.release()
        waiting.acquire()
        mesh.state.key("k", int, consistency=zmesh.ConsistencyLevel.CAUSAL).put(1)
        print("asyncio" in sys.modules, flush=True)
        os._exit(0)
    """
    node = make_worker()
    assert output_of_client(node, program) == ["False", "False"]
    node.do(node.network.coordinator.lock("door").acquire())


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_lock_that_the_policy_has_ended_names_the_missing_line(api, node, caplog):
    lock = api.coordinator.lock("door", ttl_s=3, raise_if_lost=True).acquire()
    node.do(node.network.apply_policy(b'[everyone]\nmay.read = [">"]\nmay.write = [">"]\n'))
    lock.lost()
    with pytest.raises(zmesh.LockLost, match=r'may\.lock = \["door"\]'):
        lock.release()
    assert "in time" not in caplog.text
    assert "ttl_s" not in caplog.text


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_lost_lock_stops_the_writes_of_its_thread_only(api, node):
    with api.coordinator.lock("door", ttl_s=1) as lock:
        for name, write in WRITES.items():
            write(api.state, name)
        node.do(revoke(node.network, lock))
        with pytest.raises(zmesh.LockLost):
            api.state.strong("key").put(b"")
        lock.lost()
        for name, write in WRITES.items():
            with pytest.raises(zmesh.LockLost, match="'door' was lost"):
                write(api.state, name)
        with ThreadPoolExecutor() as pool:
            pool.submit(api.state.counter("counter").add).result()
    api.state.counter("counter").add()
    assert api.state.counter("counter").value() == 3


def test_node_refuses_the_write_of_a_client_that_does_not_know_of_its_loss_yet(make_worker):
    node = make_worker()
    node.serve()

    async def write_late():
        async with zmesh.AsyncClient(config(node.home, None)) as mesh, mesh.coordinator.lock("door") as lock:
            await mesh.state.counter("count").add()
            # The client then looks for a node that renews the lease, as it does after a restart.
            node.stop_accepting()
            node.do(revoke(node.network, lock))
            node.accept()
            assert lock.is_held
            with pytest.raises(zmesh.LockLost):
                await mesh.state.counter("count").add()

    asyncio.run(write_late())


def test_lock_does_not_stop_writes_to_another_mesh_or_after_its_client_is_closed(make_worker, tmp_path):
    node = make_worker()
    node.serve()
    with closing(Worker(tmp_path / "other", "other", accepts_clients=True)) as other:
        other.serve()
        with zmesh.connect(config(other.home, None)) as elsewhere:
            with zmesh.connect(config(node.home, None)) as mesh:
                lock = mesh.coordinator.lock("door", ttl_s=1).acquire()
                elsewhere.state.strong("key").put(b"")
            lock.lost()
            elsewhere.state.counter("count").add()
