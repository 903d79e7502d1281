"""Results are labelled with the transport that they used, and no ratio mixes encrypted and unencrypted runs."""

from __future__ import annotations

import asyncio
import sys
from argparse import Namespace
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

import zmesh

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

import compare
import durable
import latency
import state
import throughput
from harness.compare_page import CASES
from harness.launcher import CURVE, TLS, TRANSPORTS, UNIX, Job, SideFailed
from harness.mesh import WrongTransport, _tcp_sockets, config_of, timed
from harness.runner import Results

from tests.support.real_meshes import Mesh, agents, in_loop, link_of, node_of, until

LOOPS = ["asyncio"]
TIMEOUT_S = 60
PAYLOAD = bytes(20_000)

# -- ratios ------------------------------------------------------------------------------------------------------------

CONTENDERS = {
    **{
        f"compare {case.name}": compare.contenders(case, list(compare.PACKAGES), 1, LOOPS[0], "identity")
        for case in CASES
    },
    "latency, one": latency.one_at_a_time(1, LOOPS),
    "latency, many": latency.many_in_flight(1, LOOPS),
    "throughput": throughput.contenders(throughput.ONE_WAY[0], 1, LOOPS),
    "fan-out": throughput.contenders(throughput.FAN_OUT, 1, LOOPS, 2),
    "ways": compare.transport_contenders("one-way/64", 1, LOOPS[0]),
    "durable": durable.many(1, LOOPS, TRANSPORTS, ["redis", "nats", "etcd"], "delivered"),
    "state": state.strong(
        state.WRITES, Namespace(scale=1, clients=None, against=None, rival=["etcd", "pysyncobj"]), LOOPS
    ),
}
CONTENDERS = {name: list(contenders) for name, contenders in CONTENDERS.items()}


def is_encrypted(variant):
    return bool({"tls", "curve"} & set(variant.split(",")))


@pytest.mark.parametrize("name", CONTENDERS)
def test_no_ratio_mixes_encrypted_and_unencrypted_runs(name):
    results = Results((), Namespace())
    for contender in CONTENDERS[name]:
        results.add(name, contender, {"messages_per_second": 1.0})
    pairs = [row.variant.split(" / ") for row in results.ratio_rows(name)]
    assert [pair for pair in pairs if is_encrypted(pair[0]) != is_encrypted(pair[1])] == []
    assert {theirs for _, theirs in pairs} == {each.variant for each in CONTENDERS[name] if each.system != "zmesh"}


@pytest.mark.parametrize("name", CONTENDERS)
def test_zmesh_is_configured_with_the_transport_in_its_label(name):
    for contender in (each for each in CONTENDERS[name] if each.system == "zmesh"):
        [transport] = {job.transport for job in contender.measure.args if isinstance(job, Job)}
        assert transport in contender.variant.split(",")


def test_zmesh_is_compared_on_all_transports_but_broadcasts_never_use_tls():
    for case in CASES:
        ours = {each.transport for each in CONTENDERS[f"compare {case.name}"] if each.system == "zmesh"}
        assert ours == ({UNIX, CURVE} if case.job.subscribers else {UNIX, TLS, CURVE})


# -- the transport of a run --------------------------------------------------------------------------------------------


@asynccontextmanager
async def warmed_up(home, transport):
    """Start two nodes on the transport. Yield the second node and its agent, after one successful request."""
    job = Job("", 0, 0, 0, transport=transport, home=str(home))
    async with zmesh.AgentNetwork(config_of(job, "first").with_changes(preset="patient")) as first:
        await first.register_agent(1, handler=lambda message: b"")
        job = replace(job, address=first.info().addresses[0])
        async with zmesh.AgentNetwork(config_of(job, "second").with_changes(preset="patient")) as second:
            agent = await second.register_agent(2)
            await second.registry.wait_for_agent(1, timeout_s=TIMEOUT_S)
            await agent.request(1, timeout_s=TIMEOUT_S)
            yield second, agent


@pytest.mark.parametrize(("transport", "connection"), [(UNIX, "unix"), (TLS, "tls"), (CURVE, "tcp")])
def test_run_starts_once_its_transport_is_connected(tmp_path, transport, connection):
    async def main():
        async with warmed_up(tmp_path, transport) as (network, agent), timed(network, transport):
            assert [node.connection for node in network.registry.nodes() if not node.is_self] == [connection]
            await agent.request(1, PAYLOAD, timeout_s=TIMEOUT_S)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("transport", "label", "message"),
    [
        (CURVE, TLS, "the nodes still talk over ZeroMQ, and not over tls"),
        (CURVE, UNIX, "the nodes still talk over ZeroMQ, and not over unix"),
        (TLS, CURVE, "a run over curve went .*% over tls"),
        (UNIX, TLS, "a run over tls went 100% over Unix sockets"),
    ],
)
def test_run_on_the_wrong_transport_fails(tmp_path, transport, label, message):
    async def main():
        async with warmed_up(tmp_path, transport) as (network, agent):
            async with timed(network, transport):
                pass
            with pytest.raises(WrongTransport, match=message):
                async with timed(network, label, timeout_s=0):
                    await agent.request(1, PAYLOAD, timeout_s=TIMEOUT_S)

    asyncio.run(main())


@pytest.mark.slow
def test_fan_out_that_is_labelled_tls_fails(monkeypatch, capfd):
    monkeypatch.setattr(sys, "argv", [throughput.__file__])
    monkeypatch.setenv("ZMESH_PRESET", "patient")
    publisher = Job("mesh.publish", 2000, 64, 1, subscribers=1, transport=TLS, loop=LOOPS[0])
    with pytest.raises(SideFailed):
        throughput.measure_one_way(replace(publisher, role="mesh.receive"), publisher)
    assert "% over curve" in capfd.readouterr().err


@pytest.mark.parametrize("transport", ["", "tls"], ids=["default", "tls"])
@in_loop
async def test_the_kernel_counts_the_bytes_at_the_port_of_the_transport(tmp_path, monkeypatch, transport):
    monkeypatch.setenv("ZMESH_TRANSPORT", transport)
    async with Mesh(tmp_path) as mesh:
        a, b = await mesh.pair(unix_sockets=False)
        seven, _ = await agents(a, b, b_handler=lambda message: b"")
        await seven.request(9, b"")
        await until(lambda: link_of(a, "b").transport.connection == (transport or "tcp"), "the transport is in use")
        await seven.request(9, bytes(2**20))
        record = node_of(b).record
        assert bool(record.tls_port) == bool(transport)
        port = record.tls_port if transport else record.data_port  # The ROUTER listens on the data port.
        busy = [ports for _, ports, carried_bytes in _tcp_sockets() if carried_bytes > 2**20]
        assert [port in ports for ports in busy] == [True, True]  # the two ends of one connection
