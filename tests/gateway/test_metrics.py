"""What Prometheus gets of a node, and the dashboard that is made of it."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

import zmesh
from tests.gateway.support.gateways import gateway, new_token, shown
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop, node_of, until
from zmesh.base.model import now_ms
from zmesh.gateway import metrics
from zmesh.gateway.metrics import MeshCollector
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore


def samples(text: bytes) -> dict[str, float]:
    """The samples by name and labels, without the label that all have."""
    return {
        "".join(
            [sample.name, *(f" {value}" for label, value in sample.labels.items() if label != "node_id")]
        ): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


def collected(network: zmesh.AgentNetwork) -> dict[str, float]:
    registry = CollectorRegistry()
    registry.register(MeshCollector(network))
    return samples(generate_latest(registry))


@in_loop
async def test_a_problem_is_a_metric_for_as_long_as_it_lasts(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a = await mesh.node("a")
        incidents = node_of(a).plane.runtime.incidents
        incidents.begin(zmesh.IncidentKind.INBOX_FULL, source="a", reason="full")
        assert collected(a)["zmesh_problems inbox_full"] == 1
        incidents.end(zmesh.IncidentKind.INBOX_FULL, source="a")
        assert "zmesh_problems inbox_full" not in collected(a)


@in_loop
async def test_a_node_exports_the_role_the_problems_and_the_files_of_its_store_node(tmp_path: Path) -> None:
    async def scraped(network: zmesh.AgentNetwork) -> dict[str, float]:
        return samples(metrics.exposition(network, "", await metrics.counted_jobs(network))[0])

    async with Mesh(tmp_path) as mesh:
        store = await mesh.node("desk/store")
        await store.state.strong("plan").put(b"go")
        node = await mesh.node("desk")
        stranger = await mesh.node("attic", voter=False)
        await node.state.strong("plan").get()
        for kind in (zmesh.IncidentKind.STRONG_DAMAGED, zmesh.IncidentKind.DISK_FULL):
            node_of(store).plane.runtime.incidents.begin(kind, source="desk/store", reason="planted")
        node_of(node).plane.runtime.incidents.begin(zmesh.IncidentKind.DISK_FULL, source="desk", reason="planted")
        async with asyncio.timeout(PATIENCE_S):
            found = await scraped(node)
            while not found["zmesh_strong_members leader"]:  # On a busy machine, a scrape can time out.
                await node.ping("desk/store", PATIENCE_S)
                found = await scraped(node)
        assert not node.statistics().is_strong_leader
        assert (found["zmesh_problems strong_damaged"], found["zmesh_problems disk_full"]) == (1, 1)
        assert found["zmesh_disk_bytes strong_store"] > 0
        assert (await scraped(stranger))["zmesh_strong_members leader"] == 0
        await store.leave_network()
        await until(lambda: "desk/store" not in [each.node_id for each in node.registry.records_up()], "it has left")
        assert "zmesh_problems strong_damaged" not in await scraped(node)


@in_loop
async def test_messages_delays_and_losses_are_counted(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=lambda message: message.payload)
        for _ in range(20):
            await seven.request(9, b"ask")
        with pytest.raises(zmesh.UnknownAgent):
            await seven.request(8, b"nobody", timeout_s=0.1)
        receipt = await b.broadcast_message(b"all")
        await receipt.delivered(30)
        found, before = collected(a), a.statistics()
        assert found["zmesh_request_duration_seconds_count"] >= 20
        assert found["zmesh_messages_delivered_total"] == before.messages_delivered
        assert found["zmesh_nodes active"] == 2
        assert found["zmesh_peers_connected"] == 1
        assert 1 <= found["zmesh_overload_ratio"] <= 10
        assert found["zmesh_disk_free_bytes"] > 0
        assert found["zmesh_messages_lost_total expired"] == 0
        await a.register_agent(8)  # a node at rest has no timer that could be late
        blocked_until = time.monotonic() + 0.08
        while time.monotonic() < blocked_until:
            pass  # as a handler does that computes something
        await until(lambda: (a.statistics().loop_delays - before.loop_delays).percentile(1.0) >= 0.05, "it was noticed")


@in_loop
async def test_all_statistics_are_metrics(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        found = collected(await mesh.node("a"))
    assert sum("total" in name and "refusals_total" not in name for name in found) == len(metrics.COUNTERS)
    others = set(zmesh.Statistics.__struct_fields__) - set(metrics.COUNTERS)
    roles = {name for name in others if name.startswith("is_strong_")}  # of one metric
    assert others - roles == metrics.GAUGES.keys() | metrics.HISTOGRAMS.keys() | metrics.REFUSALS.keys()


@in_loop
async def test_refusals_the_audit_log_and_certificates_are_metrics(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("ZMESH_TRANSPORT", "tls")
    async with gateway(tmp_path) as (network, client):
        keystore, keys = Keystore(tmp_path, "default"), NodeKeys.generate()
        keystore.authority().issue("attic", keys.curve_public, keys.signing_public, now_ms() - 350 * 86_400_000)
        before = collected(network)
        assert [before[f"zmesh_refusals_total {cause}"] for cause in ("token", "policy", "connection")] == [0, 0, 0]
        assert (before["zmesh_audit_faults damaged"], before["zmesh_certificate_left_seconds"] > 3e7) == (0, True)
        assert round(before["zmesh_machine_certificate_left_seconds attic"] / 86_400) == 15
        async with client.get("/metrics", headers={"Authorization": "Bearer zmt_wrong"}):
            pass
        for cause, is_observed in (("observed_policy", True), ("policy", False)):
            await network.apply_policy(b'[others]\nnodes = ["attic"]\nmay.do = "everything"\n', observe=is_observed)
            with contextlib.suppress(zmesh.Refused):
                await network.state.put("key", b"")
            assert collected(network)[f"zmesh_refusals_total {cause}"] > 0
        _, writer = await asyncio.open_connection("127.0.0.1", node_of(network).record.tls_port)
        writer.write(b"this is no handshake\n")
        await until(lambda: collected(network)["zmesh_refusals_total connection"], "the stranger is counted")
        writer.close()
        files = keystore.audit()
        (log,) = files.segments()
        await until(lambda: b"node.started" in log.read_bytes(), "the log's thread has written the start")
        with files.locked():
            log.write_bytes(log.read_bytes().replace(b"node.started", b"node.stopped"))
        await network.check_audit_log()
        found = collected(network)
        assert (found["zmesh_refusals_total token"], found["zmesh_audit_faults damaged"]) == (1, 1)


@in_loop
async def test_the_size_of_a_journal_includes_its_write_ahead_log(tmp_path: Path) -> None:
    async with Mesh(tmp_path) as mesh:
        a = await mesh.node("a")
        directory = tmp_path / "default" / "nodes" / "a"  # a node opens its journal only for durable messages
        (directory / "messages.sqlite").write_bytes(bytes(300))
        (directory / "messages.sqlite-wal").write_bytes(bytes(20))
        assert collected(a)["zmesh_disk_bytes messages"] == 320


@in_loop
async def test_labels_do_not_grow_with_agents_or_peers(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a = await mesh.node("a")
        before = set(collected(a))
        for number in range(50):
            await a.register_agent(number, [f"capability-{number}"])
        await mesh.node("b")
        assert set(collected(a)) == before


@in_loop
async def test_a_collector_answers_other_threads_and_ends_with_the_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = CollectorRegistry()
    async with Mesh(tmp_path / "home") as mesh:
        registry.register(MeshCollector(await mesh.node("a")))
        text = await asyncio.to_thread(generate_latest, registry)
        assert samples(text)["zmesh_nodes active"] == 1
        monkeypatch.setattr(metrics, "LOOP_TIMEOUT_S", 0.01)
        with ThreadPoolExecutor() as other, pytest.raises(TimeoutError):
            other.submit(generate_latest, registry).result()  # the loop is blocked meanwhile
    assert generate_latest(registry) == b""


@in_loop
async def test_metrics_are_for_those_with_a_token_and_name_what_is_not_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with gateway(tmp_path / "home") as (network, client):
        async with client.get("/metrics") as answer:
            found = samples(await answer.read())
        assert found["zmesh_nodes active"] == 1
        if sys.platform == "linux":  # prometheus_client reads this from /proc.
            assert found["process_open_fds"] > 0
        async with client.get("/metrics", headers={"Authorization": "Bearer zmt_wrong"}) as answer:
            assert (answer.status, "zmesh_" in await answer.text()) == (401, False)
        async with client.get("/metrics", headers=shown(new_token(network, "web", may=["ask summarize"]))) as answer:
            assert (answer.status, "--may 'read metrics'" in await answer.text()) == (403, True)
        async with client.get("/metrics", headers=shown(new_token(network, may=["read metrics"]))) as answer:
            assert answer.status == 200
        monkeypatch.setitem(sys.modules, "prometheus_client", None)
        monkeypatch.delitem(sys.modules, "zmesh.gateway.metrics")
        async with client.get("/metrics") as answer:
            assert (answer.status, "'metrics' extra with: " in await answer.text()) == (501, True)
