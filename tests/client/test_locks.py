"""Locks of clients exclude each other, and end with their connection."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh
from tests.client.test_programs import output_of
from tests.support.real_meshes import PATIENCE_S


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
            with pytest.raises(zmesh.RequestTimeout, match="did not become free"):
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
def test_lock_is_lost_with_its_node_but_stays_taken_until_its_holder_has_finished(api, node):
    for _ in range(2):
        with api.coordinator.lock("door", ttl_s=600, timeout_s=0) as lock:
            node.do(node.clients.drain())
            node.stop_accepting()
            lock.lost()
            assert not lock.is_held
            node.accept()
            with pytest.raises(zmesh.LockLost):
                api.state.strong("report").put(b"late", fence=lock.fence)
            assert [holder.name for holder in node.do(node.network.coordinator.holders())] == ["door"]
        assert node.do(node.network.coordinator.holders()) == []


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
    assert output_of(node, program) == ["False", "False"]
    node.do(node.network.coordinator.lock("door").acquire())
