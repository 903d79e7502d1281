"""The table, the progress and the charts of ``throughput.py`` and ``latency.py``, from known measurements."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from xml.etree import ElementTree

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

from harness import summary, two_machines
from harness.launcher import CURVE, TCP, TLS, UNIX
from harness.runner import Contender, Results, benchmark_parser
from latency import ROUND_TRIP_TABLE
from throughput import ONE_WAY_TABLE

Report = Callable[..., tuple[list[str], str]]


def contender(system: str, transport: str, *values: float, lost: int = 0, loop: str = "asyncio") -> Contender:
    metrics = (*ONE_WAY_TABLE.metrics, *ROUND_TRIP_TABLE.metrics)
    runs = cycle([dict.fromkeys(metrics, value) | {"lost": lost} for value in values])
    return Contender(
        system,
        f"{transport},{values[0]}{'' if loop else ',blocking'}",
        lambda: next(runs),
        loop,
        transport,
        is_detail=transport == TCP,
    )


@pytest.fixture
def report(capsys: pytest.CaptureFixture[str]) -> Report:
    """Returns the lines of standard output with single spaces, and standard error."""

    def run(table: summary.Table, *arguments: str) -> tuple[list[str], str]:
        contenders = [
            contender("zmesh", UNIX, 20_000_000),
            contender("zmesh", TLS, 2000, 1000, 9000),
            contender("pyzmq", UNIX, 10_000_000),
            contender("pyzmq", TCP, 40_000_000),
            contender("pyzmq", CURVE, 4000, lost=7),
            contender("pyzmq", CURVE, 6000),
            contender("pyzmq", UNIX, 20_000_000, loop=""),
            contender("pyzmq", CURVE, 8000, loop=""),
        ]
        parser = benchmark_parser("")
        summary.add_options(parser)
        two_machines.add_options(parser)
        workload = summary.Workload("case/64", 64, table, contenders)
        assert summary.Summary((), parser.parse_args(arguments)).run([workload]) == 0
        out, err = capsys.readouterr()
        assert {"--details", "both"} & set(arguments) or max(map(len, out.splitlines())) <= 100
        return [" ".join(line.split()) for line in out.splitlines()], err

    return run


def test_each_transport_is_compared_with_the_fastest_comparable_baseline(report: Report) -> None:
    lines, progress = report(ONE_WAY_TABLE)
    assert lines[2:7] == [
        "zmesh pyzmq, blocking pyzmq, event loop",
        "payload transport messages/s MB/s messages/s zmesh is messages/s zmesh is",
        "64 B Unix socket 20,000,000 20,000,000 20,000,000 as fast 10,000,000 2.0x faster",
        "TLS 2,000* 2,000* 8,000 4.0x slower 6,000 3.0x slower",
        "pyzmq (curve,4000) lost up to 7 messages per run",
    ]
    assert lines[-2].startswith("* The runs differed by more than 30%")
    assert [line.partition(",")[0] for line in progress.splitlines()] == [f"[{n}/21] case/64" for n in range(1, 22)]


def test_a_lower_latency_is_faster(report: Report) -> None:
    lines, _ = report(ROUND_TRIP_TABLE, "--loop", "both", "--chart")
    assert "TLS, asyncio 2,000* 2,000* 8,000 4.0x faster 4,000 2.0x faster" in lines


def test_details_and_json_have_every_baseline(report: Report, tmp_path: Path) -> None:
    assert any(line.startswith("pyzmq tcp,") for line in report(ONE_WAY_TABLE, "--details")[0])
    assert report(ONE_WAY_TABLE, "--json", str(tmp_path / "rows"))[0] == report(ONE_WAY_TABLE)[0]
    assert "tcp,40000000" in {row["variant"] for row in json.loads((tmp_path / "rows").read_text())}


def test_bars_are_proportional_to_the_results(report: Report, tmp_path: Path) -> None:
    lines, _ = report(ONE_WAY_TABLE, "--chart")
    assert lines[-6:-3] == [
        f"zmesh, Unix socket {'█' * 50} 20,000,000",
        f"pyzmq, blocking, Unix socket {'░' * 50} 20,000,000",
        f"pyzmq, event loop, Unix socket {'░' * 25} 10,000,000",
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path)
        report(ONE_WAY_TABLE, "--chart", "chart.svg")
    image = ElementTree.parse(tmp_path / "chart.svg")
    assert [bar.get("width") for bar in image.findall("{*}rect[@x]")] == ["440", "440", "220", "0", "0", "0"]


def test_table_leaves_a_cell_empty_if_a_system_lacks_its_metric(capsys: pytest.CaptureFixture[str]) -> None:
    etcd = Contender("etcd", "tcp", lambda: {"took_s": 2.0})
    ours = Contender("zmesh", "unix", lambda: {"times_the_other": 0.0, "took_s": 1.0})
    Results((), benchmark_parser("").parse_args([])).measure("writes", [etcd, ours])
    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()[2:]] == [
        "system variant took_s times_the_other",
        "etcd tcp 2.00 [2.00 - 2.00]",
        "zmesh unix 1.00 [1.00 - 1.00] 0",
    ]
