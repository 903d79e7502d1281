"""The plot of ``compare.py --rate``, and the highest rate that holds a p99 of 10 ms."""

from __future__ import annotations

import json
import re
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[2] / "perf"))

import compare
from harness.rate_chart import as_svg, curves_of
from harness.runner import Row

HEALTHY = {"p50_us": 500, "p99_us": 1000, "cpu_us_total": 100, "lost": 0, "unsent_messages": 0}


def run_of(case: str, variant: str = "curve,zmesh", **metrics: float) -> list[Row]:
    system = variant.partition(",")[2]
    return [Row(system, variant, case, name, value, "", value, value, 1) for name, value in (HEALTHY | metrics).items()]


def stored(path: Path, rows: list[Row]) -> str:
    path.write_text(json.dumps([asdict(row) for row in rows]))
    return str(path)


def test_stored_runs_are_merged_into_one_plot(tmp_path: Path, capsys: Any) -> None:
    files = []
    for p99_us in (1000, 100_000, 100):
        rows = [*run_of("10/send"), *run_of("1000/send", p99_us=p99_us), *run_of("10/topic")]
        rows += [*run_of("10/send", "tcp,nats-py"), *run_of("1000/send", "tcp,nats-py")]
        files.append(stored(tmp_path / str(p99_us), rows))
    assert compare.main(["--stored", *files, "--case", "send", "--draw", str(tmp_path / "plot")]) == 0
    assert re.findall(r"(\S+) +(\S+) per second", capsys.readouterr().out) == [("zmesh", "10"), ("nats-py", "1,000")]
    plot = (tmp_path / "plot.svg").read_text()
    for text in ("zmesh (CURVE)", "nats-py (unencrypted)", "Median and range of 3 runs"):
        assert text in plot
    assert "fell behind" not in plot
    # The latency axis has 100 µs at 384 px, and each factor of ten is 100 px higher.
    assert '<path d="M76 184.0H412" stroke="#cf222e"' in plot
    assert '<path d="M398.0 384.0m-4 0h8m-4 0V84.0m-4 0h8" stroke="#2166ac"' in plot
    assert '<circle cx="398.0" cy="284.0" r="2.8" fill="#2166ac"' in plot


@pytest.mark.parametrize(
    ("metrics", "highest_rate", "is_behind"),
    [
        ({"p99_us": 10_000}, 100, False),
        ({"p99_us": 10_001}, 10, False),
        ({"p50_us": 10_000, "p99_us": 50_000}, 10, False),
        ({"p50_us": 10_001, "p99_us": 50_000}, 10, True),
        ({"lost": 1}, 10, True),
        ({"unsent_messages": 1}, 10, True),
    ],
)
def test_a_system_that_falls_behind_is_marked(metrics: dict[str, float], highest_rate: int, is_behind: bool) -> None:
    (curve,) = curves_of([*run_of("100/send", **metrics), *run_of("10/send")])["send"]
    assert curve.highest_rate == highest_rate
    # Both panels have a hollow point, and so has the note that explains it.
    assert as_svg([curve], "").count('r="4" fill="white"') == (3 if is_behind else 0)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--rate", "10", "--draw", "plot"], "choose it with --case: send, agents"),
        (["--stored", "rates", "--draw", "plot"], "choose it with --case: send, topic"),
        (["--stored", "rates", "--case", "agents"], "no stored case ends in 'agents'"),
        (["--stored", "rates", "--rate", "10"], "--stored cannot be combined"),
        (["--stored", "missing"], "No such file"),
        (["--stored", "floods"], "floods has no results of --rate"),
        (["--stored", "text"], "text has no results of --rate"),
    ],
)
def test_wrong_arguments_are_refused_at_once(
    arguments: list[str], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    stored(tmp_path / "rates", [*run_of("10/send"), *run_of("10/topic")])
    stored(tmp_path / "floods", run_of("one-way/64"))
    (tmp_path / "text").write_text("no JSON")
    with pytest.raises(SystemExit) as ended:
        compare.main(arguments)
    assert message in f"{ended.value} {capsys.readouterr().err}"
    assert not (tmp_path / "plot.svg").exists()
