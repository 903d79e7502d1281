"""``--serve`` and ``--peer``, between two machines that each have their own home directory."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import zmesh

PERF = Path(__file__).parents[2] / "perf"
LOOPBACK = "tcp://127.0.0.1:0"
TIMEOUT_S = 180


async def create_mesh(directory: Path) -> None:
    def config(name: str, join: str | None = None) -> zmesh.NetworkConfig:
        home = directory / name
        return zmesh.NetworkConfig(home=home, node_id=name, listen=LOOPBACK, mdns=False, preset="patient", join=join)

    async with zmesh.AgentNetwork(config("alpha")) as alpha, zmesh.AgentNetwork(config("beta", alpha.invite())):
        pass


def environment(home: Path, **settings: str) -> dict[str, str]:
    settings |= {"home": str(home), "listen": LOOPBACK, "mdns": "0", "unix_sockets": "0", "preset": "patient"}
    return os.environ | {f"ZMESH_{name.upper()}": value for name, value in settings.items()}


@pytest.mark.slow
def test_one_server_answers_both_scripts(tmp_path: Path) -> None:
    asyncio.run(create_mesh(tmp_path))
    serve = [sys.executable, str(PERF / "throughput.py"), "--serve"]
    fan_out = ["throughput.py", "--fan-out", "2"]
    rows = []
    with subprocess.Popen(serve, stdout=subprocess.PIPE, text=True, env=environment(tmp_path / "beta")) as server:
        try:
            assert server.stdout is not None
            address = server.stdout.readline().split()[2]
            name = server.stdout.readline().split()[-1]
            alpha = environment(tmp_path / "alpha", bootstrap=address)
            options = ["--peer", name, "--runs", "1", "--scale", "0.01", "--chart", "--json", str(tmp_path / "rows")]
            for script, *more in (["throughput.py"], ["latency.py", "--peer", "127.0.0.1"], fan_out, fan_out):
                command = [sys.executable, str(PERF / script), *options, *more]
                output = subprocess.check_output(command, text=True, env=alpha, timeout=TIMEOUT_S)
                assert f"to {name} at 127.0.0.1" in " ".join(output.split())
                peer = more[-1] if "--peer" in more else name
                assert f"is better): {peer}, " in output  # the title of a chart
                assert max(map(len, output.splitlines())) <= 100
                rows += json.loads((tmp_path / "rows").read_text())
            command = [sys.executable, str(PERF / "latency.py"), *options, "--rate", "500"]
            subprocess.run([*command, "--case", "agents", "--case", "topic"], check=True, env=alpha, timeout=TIMEOUT_S)
            paced = json.loads((tmp_path / "rows").read_text())
            assert [row["value"] for row in paced if row["metric"] in ("lost", "disordered_messages")] == [0] * 4
            assert [row["case"] for row in paced if row["metric"] == "clock_error_us"] == ["500/agents", "500/topic"]
            server.send_signal(signal.SIGINT)
            assert server.wait(TIMEOUT_S) == 128 + signal.SIGINT
        finally:
            server.kill()
    assert len({row["case"] for row in rows}) == 7
    assert all(row["value"] == 0 if row["metric"] == "lost" else row["value"] > 0 for row in rows)
