"""The dashboard asks a real Prometheus, which asks a real node."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import aiohttp
import pytest

from perf.harness.servers import ServerMissing, free_port
from tests.gateway.support.gateways import new_token
from tests.gateway.support.office import double
from tests.support.downloads import installed_prometheus
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, in_loop
from zmesh import Agent
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security.keystore import Keystore

pytestmark = pytest.mark.system

ROOT: Final = Path(__file__).parents[3]
STATIC: Final = ROOT / "zmesh/gateway/static"
DASHBOARD: Final[dict[str, Any]] = json.loads((STATIC / "grafana.json").read_text(encoding="utf-8"))
VARIABLES: Final = {"$__rate_interval": "30s", "$node": ".*"}  # as Grafana sets them


def queries() -> dict[str, str]:
    """All queries of the dashboard, by panel and letter."""
    found = {}
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", ()):
            text = target["expr"]
            for name, value in VARIABLES.items():
                text = text.replace(name, value)
            found[f"{panel['title']} {target['refId']}"] = text
    return found


@contextmanager
def prometheus(home: Path, url: str, tls_url: str, token: str) -> Iterator[str]:
    """The address of a Prometheus set up as the monitoring guide says, which scrapes a node four times per second.

    It does so over both of the node's addresses. ``home`` has the certificate of the mesh, ``mesh.pem``.
    """
    page = (ROOT / "docs/guides/monitoring.md").read_text(encoding="utf-8")
    config = "".join(block.split("```")[0] for block in page.split("```yaml\n")[1:])
    for name in ("zmesh-token", "desk-token"):
        (home / name).write_text(token, encoding="utf-8")
    shutil.copy(STATIC / "alerts.yml", home / "zmesh-alerts.yml")
    changes = {
        "127.0.0.1:8080": url.removeprefix("http://"),
        "desk.local:8443": tls_url.removeprefix("https://"),
        "/etc/prometheus/": f"{home}/",
        "15s": "250ms",
    }
    for said, meant in changes.items():
        assert said in config
        config = config.replace(said, meant)
    (home / "prometheus.yml").write_text(config, encoding="utf-8")
    address = f"127.0.0.1:{free_port()}"
    paths = [f"--config.file={home / 'prometheus.yml'}", f"--storage.tsdb.path={home / 'data'}"]
    with (home / "prometheus.log").open("wb") as log:
        command = [installed_prometheus(), *paths, f"--web.listen-address={address}"]
        server = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield f"http://{address}"
    finally:
        server.kill()
        server.wait()


async def asked(client: aiohttp.ClientSession, query: str) -> list[Any]:
    """What Prometheus finds; nothing while it starts. A wrong query fails the test."""
    try:
        async with client.get("/api/v1/query", params={"query": query}) as answer:
            found = await answer.json()
    except aiohttp.ClientError:
        return []
    assert found["status"] == "success", f"{query}: {found}"
    return list(found["data"]["result"])


async def talk(asking: Agent, failing: Agent) -> None:
    """What the panels show: a request, a message that is lost, and one that is published."""
    await asking.request(failing.agent_id, b"ask")
    await failing.send(asking.agent_id, b"fail")
    await asking.publish("news", b"hello")


def answer(message: Any) -> bytes:
    if message.payload == b"fail":
        raise ValueError("as it is meant to")
    return b"done"


@in_loop
async def test_every_query_of_the_dashboard_finds_something(tmp_path: Path) -> None:
    try:
        installed_prometheus()
    except ServerMissing as missing:
        pytest.skip(str(missing))
    async with Mesh(tmp_path / "home") as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b, answer, answer)
        await a.state.strong("key").put(b"so that somebody leads")
        await (await seven.send(9, b"kept", durable=True)).handled(PATIENCE_S)
        await a.serve(double)
        await (await a.remote(double).spawn(1)).result(PATIENCE_S)
        authority = Keystore(tmp_path / "home", a.config.mesh_name).authority().web_authority()
        (tmp_path / "mesh.pem").write_bytes(authority.certificate())
        async with (
            serving(a, ServerSettings()) as url,
            serving(a, ServerSettings(has_tls=True)) as tls_url,
            asyncio.timeout(PATIENCE_S),
        ):
            with prometheus(tmp_path, url, tls_url, new_token(a, may=["read metrics"])) as server:
                await check_queries(server, seven, nine)


def loop_series(node: str, blocked_s: float, *, has_long_block: bool = False) -> list[dict[str, str]]:
    """The delays of a loop that is blocked for so long between two scrapes, and perhaps once for seconds."""
    name = "zmesh_event_loop_delay_seconds"
    return [
        {"series": f'{name}_sum{{node_id="{node}"}}', "values": f"0+{blocked_s}x40"},
        {"series": f'{name}_bucket{{node_id="{node}",le="2.5"}}', "values": "1000+700x40"},
        {
            "series": f'{name}_count{{node_id="{node}"}}',
            "values": " ".join(str(1000 + 700 * look + (has_long_block and look > 15)) for look in range(41)),
        },
    ]


GUARDS: Final = {  # by node: its alert, if any, and its series
    "refusing": ("PolicyRefuses", "refusals_total", ',cause="policy"', "0+0x9 1+0x30"),
    "publisher": ("", "messages_lost_total", ',cause="lagging_subscriber"', "0+0x9 1+0x30"),
    "subscriber": ("MessagesLost", "messages_lost_total", ',cause="topic_gap"', "0+0x9 1+0x30"),
    "long ago": ("", "refusals_total", ',cause="policy"', "5+0x40"),
    "observing": ("ObservedPolicyWouldRefuse", "refusals_total", ',cause="observed_policy"', "0+1x40"),
    "guessed at": ("StrangersRefused", "refusals_total", ',cause="token"', "0+1x40"),
    "scanned once": ("", "refusals_total", ',cause="connection"', "0+0x9 4+0x30"),
    "witness": ("AuditLogDamaged", "audit_faults", ',fault="damaged_elsewhere"', "1+0x40"),
    "full": ("AuditLogNotWritten", "audit_faults", ',fault="not_written"', "1+0x40"),
    "unsigned": ("AuditLogNotWitnessed", "audit_unsigned_seconds", "", "1800+15x40"),
    "alone": ("", "audit_unsigned_seconds", "", "1800+15x40"),
    "ending": ("CertificateEnds", "certificate_left_seconds", "", "86400+0x40"),
    "failing": ("JobsFailed", "jobs_failed_total", "", "0+0x9 1+0x30"),
    "renewed": ("", "certificate_left_seconds", "", "20000000+0x40"),
    "service": ("TokenEnds", "token_left_seconds", ',token="billing",lifetime="long"', "0-15x40"),
    "page": ("", "token_left_seconds", ',token="token-1",lifetime="short"', "600-15x40"),
    "authority": ("CertificateEnds", "machine_certificate_left_seconds", ',machine="attic"', "86400+0x40"),
}


def test_the_alerts_fire_for_what_they_name_and_not_for_a_node_that_is_well(tmp_path: Path) -> None:
    try:
        promtool = Path(installed_prometheus()).with_name("promtool")
    except ServerMissing as missing:
        pytest.skip(str(missing))
    problems = {"agent_failing": "AgentFailing", "link_stalled": "LinkStalled", "inbox_full": "Problem"}
    series = [*loop_series("well", 0.7), *loop_series("often", 5.0), *loop_series("once", 0.7, has_long_block=True)]
    series += [{"series": f'zmesh_problems{{node_id="{kind}",kind="{kind}"}}', "values": "1+0x40"} for kind in problems]
    firing = problems | {"often": "LoopBlocked", "once": "LoopBlocked"}
    for node, (alert, name, labels, values) in GUARDS.items():
        series.append({"series": f'zmesh_{name}{{node_id="{node}"{labels}}}', "values": values})
        firing |= {node: alert} if alert else {}
    series.append({"series": 'zmesh_nodes{node_id="unsigned",status="active"}', "values": "2+0x40"})
    expected = {
        "expr": 'sum by (alertname, node_id) (ALERTS{alertstate="firing"})',
        "eval_time": "7m",
        "exp_samples": [
            {"labels": f'{{alertname="Zmesh{alert}",node_id="{node}"}}', "value": 1} for node, alert in firing.items()
        ],
    }
    for function, values in (("stuck", "3+0x40"), ("restarted", "0+0x20 3+0x20")):
        name = f'zmesh_jobs_without_worker{{function="{function}"'
        series += [{"series": f'{name},node_id="{node}"}}', "values": values} for node in "ab"]
    expected["exp_samples"].append({"labels": '{alertname="ZmeshJobsWithoutWorker"}', "value": 1})
    series.append({"series": 'zmesh_problems{node_id="a",kind="store_full"}', "values": "1+0x40"})
    for function, size in (("crowded", 80), ("roomy", 79)):
        series.append({"series": f'zmesh_job_queue_bytes{{function="{function}"}}', "values": f"{size}+0x40"})
        series.append({"series": f'zmesh_job_queue_limit_bytes{{function="{function}"}}', "values": "100+0x40"})
    expected["exp_samples"] += [
        {"labels": f'{{alertname="Zmesh{of}Full"}}', "value": 1} for of in ("Store", "JobQueue")
    ]
    for node in "ab":
        series.append({"series": f'zmesh_mesh_problems{{node_id="{node}",kind="dead_letters"}}', "values": "1+0x40"})
    expected["exp_samples"].append({"labels": '{alertname="ZmeshUnhealthy"}', "value": 1})
    tests = [{"interval": "15s", "input_series": series, "promql_expr_test": [expected]}]
    path = tmp_path / "alerts.json"
    path.write_text(json.dumps({"rule_files": [str(STATIC / "alerts.yml")], "tests": tests}), encoding="utf-8")
    done = subprocess.run([promtool, "test", "rules", path], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


async def check_queries(server: str, *agents: Agent) -> None:
    """Each must find something soon: a rate needs two scrapes of the node."""
    waiting = queries() | {"over TLS": 'up{job="zmesh-desk"} == 1'}
    async with aiohttp.ClientSession(server) as client:
        while waiting:
            await talk(*agents)
            waiting = {name: query for name, query in waiting.items() if not await asked(client, query)}
        async with client.get("/api/v1/rules") as answer:
            (group,) = (await answer.json())["data"]["groups"]
        for alarm in group["rules"]:
            await asked(client, alarm["query"])
