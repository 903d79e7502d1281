"""A call waits for nodes that run but do not answer. Running out of file descriptors is reported as that."""

import asyncio
import resource
import signal
import socket
import subprocess
import sys

import pytest

import zmesh
from tests.node.control.mesh import no_more_files
from tests.support.real_meshes import PATIENCE_S, config, in_loop, node_of, until
from zmesh.security.keystore import Keystore

WORKER = """
import asyncio, sys, zmesh
from tests.support.real_meshes import config

async def greet(name: str) -> str:
    return f"Hello, {name}"

async def main():
    async with zmesh.AgentNetwork(config(sys.argv[1], "worker")) as network:
        await network.serve(greet)
        print("serving", flush=True)
        await asyncio.Event().wait()

zmesh.run(main())
"""


@pytest.fixture
def stalled_worker(home):
    with subprocess.Popen([sys.executable, "-c", WORKER, home], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "serving\n"
            process.send_signal(signal.SIGSTOP)
            yield process
        finally:
            process.kill()


@pytest.fixture
def initial_sync_is_over(monkeypatch):
    """Skip the first 15 s, in which every new node waits for the others."""
    monkeypatch.setattr("zmesh.registry.initial_sync.InitialSync.is_complete", lambda _: True)
    monkeypatch.setattr("zmesh.registry.initial_sync.InitialSync.are_met", lambda _: True)


@pytest.mark.usefixtures("initial_sync_is_over")
@in_loop
async def test_a_call_waits_for_a_stalled_node_of_its_machine(home, stalled_worker):
    async with zmesh.AgentNetwork(config(home, None, client=True)) as client:
        with pytest.raises(zmesh.RequestTimeout, match=r"^greet timed out after 0\.5 s: .*worker.*did not run$"):
            await client.remote("greet", timeout_s=0.5)("Ada")
        waiting = asyncio.ensure_future(client.remote("greet", timeout_s=PATIENCE_S)(name="Ada"))
        listing = asyncio.ensure_future(client.functions("greet"))
        stalled_worker.send_signal(signal.SIGCONT)
        assert await waiting == "Hello, Ada"
        assert [each.name for each in await listing] == ["greet"]
        with pytest.raises(zmesh.UnknownFunction, match="did you mean 'greet'"):
            await client.remote("gret", timeout_s=PATIENCE_S)(name="Ada")


@pytest.mark.slow
@pytest.mark.usefixtures("initial_sync_is_over")
@in_loop
async def test_a_call_waits_for_a_seed_that_accepts_connections_and_does_not_answer(home):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        async with zmesh.AgentNetwork(config(home, "caller", bootstrap=[address], timings=zmesh.Timings())) as caller:
            await until(lambda: "seed_unanswered" in [each.kind for each in caller.past_incidents()], "it is overdue")
            with pytest.raises(zmesh.RequestTimeout, match=address):
                await caller.remote("greet", timeout_s=0.3)(name="Ada")


@in_loop
async def test_errors_at_the_limit_of_open_files_name_that_limit(home):
    async with zmesh.AgentNetwork(config(home, "a")) as network:
        node = node_of(network)
        keystore = Keystore(home, "default")
        with no_more_files():
            await node.peer_finder.meet_local_nodes()  # lists the machine's nodes, as a lone node does every 2 s
            # The node may close descriptors at any time. With this limit, those cannot be used again.
            _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard_limit))
            with pytest.raises(zmesh.KeystoreError, match=r"limit of \d+ open files: .*`ulimit -n`$") as raised:
                keystore.running()
        node.plane.runtime.tasks.failed("some task", raised.value)
        await until(lambda: "no_more_files" in [each.kind for each in network.past_incidents()], "it is reported")
        assert "internal_error" not in [each.kind for each in network.past_incidents()]
