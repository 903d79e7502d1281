"""The fleet benchmark on a few real nodes: its phases, its fair clock, and how a run ends."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
SCRIPT = [sys.executable, str(ROOT / "perf/whole_nodes.py"), "--runs", "1"]
ENVIRONMENT = {**os.environ, "ZMESH_PRESET": "patient", "PYTHONPATH": f"{ROOT}:{ROOT / 'perf'}"}
PHASES = "servers join rest telemetry commands watch lock counter quorum request broadcast late kill"
needs_gcc = pytest.mark.skipif(not shutil.which("gcc"), reason="the fair clock is compiled with gcc")

# Eight busy processes per core slow the clock down, and a timed wait must slow down with it.
CROWDED = """
import os, time
from harness.fair_clock import real_s, start_fair_clock
start_fair_clock()
began, began_real = time.monotonic(), real_s()
for _ in range(8 * os.cpu_count()):
    if os.fork() == 0:
        while time.monotonic() < began + 0.3:
            pass
        os._exit(0)
time.sleep(0.3)
print(time.monotonic() - began, real_s() - began_real)
for _ in range(8 * os.cpu_count()):
    os.wait()
"""


def run(*command):
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=600, env=ENVIRONMENT)


@pytest.mark.parametrize(
    "options",
    [["--case", "thousand"], pytest.param(["--case", "/1000", "--clock", "fair", "--early"], marks=needs_gcc)],
)
def test_fleet_goes_through_all_phases_without_loss(options, tmp_path):
    done = run(*SCRIPT, *options, "--nodes", 8, "--json", tmp_path / "rows")
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"^  (\w+): .* 0 lost;", done.stdout, re.M) == PHASES.split()
    values = {row["metric"]: row["value"] for row in json.loads((tmp_path / "rows").read_text())}
    assert values["lost"] == values["healthy_removed"] == 0
    assert values["told_s"] > 0
    assert ("told_fair_s" in values) == ("fair" in options)


@needs_gcc
def test_fair_clock_slows_down_while_processes_wait_for_a_cpu(tmp_path):
    (tmp_path / "crowded.py").write_text(CROWDED)
    fair_s, real_s = map(float, run(sys.executable, tmp_path / "crowded.py").stdout.split())
    assert 0.3 <= fair_s < real_s / 2


def test_a_loss_fails_the_run():
    done = run(*SCRIPT, "--case", "/40", "--nodes", 2, "--phases", "telemetry", "--timeout-s", 0.01)
    assert done.returncode == 1
    assert re.search(r"[1-9] were lost", done.stderr)


def test_kept_homes_are_enrolled_once(tmp_path):
    enrolled_at = set()
    for _ in range(2):
        done = run(*SCRIPT, "--case", "join/60", "--nodes", 2, "--homes", tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        enrolled_at.add(max(path.stat().st_mtime_ns for path in tmp_path.rglob("*")))
    assert len(enrolled_at) == 1


@pytest.mark.parametrize(("limit", "value"), [("--memory-mb", 1), ("--limit-s", 0.01)])
def test_a_run_stops_at_its_limit(limit, value):
    done = run(*SCRIPT, "--case", "/40", "--nodes", 2, limit, value)
    assert done.returncode == 1
    assert re.search(f"is unfinished.*raise {limit}", done.stderr)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_leaves_no_process(number):
    command = [*SCRIPT, "--case", "/40", "--nodes", "2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT) as script:
        pids = re.findall(r"=(\d+)", next(line for line in script.stdout if "the pid of each process" in line))
        script.send_signal(number)
        script.communicate()
    assert script.returncode == 128 + signal.SIGINT
    assert len(pids) == 3
    assert not [pid for pid in pids if Path("/proc", pid).exists()]
