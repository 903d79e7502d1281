"""Whole programs with ``zmesh.connect()``: what they load, and how they fork and end."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import textwrap
import typing

import pytest

import zmesh
from tests.client.apis import output_of
from tests.client.test_client import Hanging, approve, share
from tests.support.real_meshes import LOOPBACK


def test_a_program_leaves_after_its_last_thread_and_its_last_exit_function(worker):
    program = """
        import threading

        def late():
            threading.main_thread().join()
            print(call(1))

        def endless():
            while True:
                call(0)

        threading.Thread(target=late).start()
        threading.Thread(target=endless, daemon=True).start()
        sys.exit()
    """
    assert output_of(worker, program, "import atexit, sys; atexit.register(lambda: print(call(2)))") == ["2", "4"]
    worker.check_clients_have_left(1)


@pytest.mark.slow
def test_an_exit_function_can_make_the_first_call(worker):
    assert output_of(worker, "import atexit; atexit.register(lambda: print(call(2)))") == ["4"]
    worker.check_clients_have_left(1)


@pytest.mark.slow
def test_forked_workers_join_once_each_and_leave(worker):
    program = """
        import multiprocessing, os, sys

        call(0)
        if not os.fork():
            print(call(1))
            sys.exit()
        os.wait()
        pool = multiprocessing.get_context("fork").Pool(1)
        print(*pool.map(call, [2, 3], chunksize=1))
        pool.close()
        pool.join()
        print(call(4))
    """
    assert output_of(worker, program) == ["2", "4", "6", "8"]
    worker.check_clients_have_left(3)
    assert len(worker.members()) <= 4


def test_a_fork_without_pythons_hooks_does_not_share_a_connection(make_worker):
    """uWSGI forks its workers in C."""
    program = """
        import ctypes, os

        call(0)
        if not ctypes.PyDLL(None).fork():
            print(call(1), flush=True)
            os._exit(0)
        os.wait()
        print(call(2))
    """
    assert output_of(make_worker(), program) == ["2", "4"]


def test_at_the_limit_of_open_files_a_new_connection_fails_at_once_with_the_remedy(make_worker):
    program = """
        import contextlib, os, resource

        call(0)
        other = zmesh.connect().remote(double)
        resource.setrlimit(resource.RLIMIT_NOFILE, (32, 32))
        with contextlib.suppress(OSError):
            while True:
                last = os.dup(0)
        try:
            other(1)
        except zmesh.ConfigurationError as error:
            print("`ulimit -n`" in str(error), call(2))
        os.closerange(last - 8, last + 1)
        print(other(3))
    """
    assert output_of(make_worker(), program) == ["True", "4", "6"]


def test_type_hints_name_classes_that_a_client_does_not_import():
    pytest.importorskip("zmesh.functions")
    assert typing.get_type_hints(zmesh.Context.network.fget)["return"] is zmesh.AgentNetwork
    assert typing.get_type_hints(zmesh.AsyncClient.jobs.fget)["return"] is zmesh.Jobs
    for overload in typing.get_overloads(zmesh.BlockingClient.run):
        assert "zmesh.AgentNetwork" in str(typing.get_type_hints(overload)["work"])


@pytest.mark.slow
def test_a_blocked_node_does_not_keep_the_program_from_ending(make_worker):
    worker = make_worker()
    program = """
        import asyncio, threading

        mesh.run(lambda _: [asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)])
        has_begun = threading.Event()
        block = lambda _: (has_begun.set(), threading.Event().wait())
        threading.Thread(target=mesh.run, args=(block,), daemon=True).start()
        has_begun.wait()
    """
    assert output_of(worker, program) == []


@pytest.mark.slow
def test_a_first_answer_beside_a_running_node_needs_no_slow_import(make_worker):
    worker = make_worker(accepts_clients=False)
    # These delays must not end while the program runs, even under load.
    never = (
        "import zmesh.registry.discovery.service as a, zmesh.state.lazy_start as b; a.MDNS_DELAY_S = b.DELAY_S = 3600"
    )
    loaded = set(output_of(worker, "import sys; call(1); print(*sys.modules)", never, mdns="yes"))
    assert "zmesh.node.assembly" in loaded
    slow = "aiohttp cryptography difflib numpy opentelemetry pydantic spake2 tomllib zeroconf"
    assert loaded.isdisjoint([*slow.split(), "zmesh.gateway", "zmesh.tools"])
    state = "protocol.crdt protocol.raft protocol.kv_store state strong weak.store"
    assert loaded.isdisjoint(["zmesh.coordinator.coordination", *(f"zmesh.state.{name}" for name in state.split())])


def test_an_attached_client_has_no_thread_and_imports_neither_asyncio_nor_zeromq(make_worker):
    worker = make_worker()
    worker.serve(share, approve)
    program = """
        import os, sys, threading

        @zmesh.function(raises=ArithmeticError)
        def share(context: zmesh.Context, whole: int, parts: int) -> int: ...

        try:
            zmesh.connect(zmesh.NetworkConfig()).remote(share, on_progress=print)(1, 0)
        except (ZeroDivisionError, zmesh.NetworkError):
            assert call(1) == 2
        assert mesh.remote("approve").spawn(1).status().function == "approve"
        print(threading.active_count(), *sys.modules)
    """
    threads, *loaded = output_of(worker, program)
    assert threads == "1"
    assert {"asyncio", "logging", "nacl", "sqlite3", "ssl", "zmq", "zmesh.node.network"}.isdisjoint(loaded)


@pytest.mark.slow
def test_an_attached_async_client_imports_no_zeromq(make_worker):
    program = """
        import asyncio, sys, threading

        async def main():
            async with zmesh.AsyncClient() as mesh:
                print(await mesh.remote(double)(1), threading.active_count(), "zmq" in sys.modules)

        asyncio.run(main())
    """
    assert output_of(make_worker(), program) == ["2", "1", "False"]


@pytest.mark.slow
def test_an_async_client_that_is_never_closed_ends_with_its_event_loop(worker):
    program = """
        import asyncio, gc, warnings

        async def main(mesh=None):
            print(await (mesh or zmesh.AsyncClient()).remote(double)(1))

        warnings.simplefilter("error", ResourceWarning)
        warnings.simplefilter("error", RuntimeWarning)
        kept = zmesh.AsyncClient()
        for run in (asyncio.run, zmesh.run):
            run(main(kept))
            run(main())
        del kept
        gc.collect()
    """
    assert output_of(worker, program) == ["2"] * 4
    worker.check_clients_have_left(4)


@pytest.mark.slow
def test_a_call_has_a_span_in_the_trace_of_its_program(worker):
    async def trace_id() -> str:
        from opentelemetry import trace

        return str(trace.get_current_span().get_span_context().trace_id)

    worker.serve(trace_id)
    program = """
        from opentelemetry import trace
        from opentelemetry.sdk.trace import TracerProvider, export
        from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

        spans = InMemorySpanExporter()
        provider = TracerProvider()
        provider.add_span_processor(export.SimpleSpanProcessor(spans))
        trace.set_tracer_provider(provider)

        def trace_id() -> str: ...

        with trace.get_tracer("test").start_as_current_span("outer") as outer:
            print(mesh.remote(trace_id)() == str(outer.get_span_context().trace_id))
        (call,) = [span for span in spans.get_finished_spans() if span.parent == outer.get_span_context()]
        print(call.kind.name, call.name)
    """
    assert output_of(worker, program) == ["True", "CLIENT", "request", "trace_id"]


@pytest.mark.parametrize("patches_late", [False, True])
def test_greenlets_of_gevent_wait_for_their_calls_together(make_worker, patches_late):
    arrived = asyncio.Barrier(50)

    async def meet(x: int) -> int:
        await arrived.wait()
        return x

    worker = make_worker()
    hanging = Hanging()
    worker.serve(meet, hanging.hang)
    program = """
        import gevent

        greenlets = [gevent.spawn(mesh.remote("meet"), x) for x in range(50)]
        print(sum(greenlet.get() for greenlet in greenlets))
        with gevent.Timeout(0.05, False):
            mesh.remote("hang")()
        print(*call.map([1, 2]))
    """
    patch = "from gevent import monkey; monkey.patch_all()"
    if patches_late:
        program = f"call(0); {patch}" + textwrap.dedent(program)
    assert output_of(worker, program, "" if patches_late else patch) == ["1225", "2", "4"]


def test_the_calls_of_a_killed_client_are_cancelled_although_its_child_lives(make_worker):
    worker = make_worker()
    hanging = Hanging()
    worker.serve(hanging.drip)
    program = """
        import os, sys, zmesh

        stream = zmesh.connect().remote("drip")()
        next(stream)
        if not os.fork():
            try:
                next(stream)
            except zmesh.UsageError as error:
                print(error, flush=True)
        sys.stdin.read()
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    variables = os.environ | {"ZMESH_HOME": str(worker.home), "ZMESH_LISTEN": LOOPBACK, "ZMESH_MDNS": "no"}
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        assert "after a fork" in client.stdout.readline()
        hanging.expect("began")
        client.kill()
        hanging.expect("cancelled")
        client.stdin.close()
        client.stdout.read()  # until the child has ended
