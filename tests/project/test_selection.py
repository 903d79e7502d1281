"""``make test`` sees every command and route. The three tiers have the tests that ``selection.py`` says."""

from math import inf
from types import SimpleNamespace

import pytest

import zmesh.tools.node  # noqa: F401 - it imports all modules that have commands
from tests.project.test_promises import missing_tests
from tests.released.surface import routes
from tests.runner import durations, run, selection
from zmesh.tools.framework.options import COMMANDS

pytestmark = pytest.mark.computes


def test_every_command_and_route_has_a_quick_test():
    quick = selection.read_table("quick.toml")
    assert quick["commands"].keys() == COMMANDS.keys()
    assert quick["routes"].keys() == {route for route in routes() if not route.startswith("HEAD ")}
    assert missing_tests(selection.quick_names() | selection.standard_names()) == []


def item(name, *markers):
    return SimpleNamespace(nodeid=f"tests/{name}", get_closest_marker=dict.fromkeys(markers, True).get)


def test_a_name_selects_one_case_and_prefers_one_that_is_not_slow():
    items = [item("a.py::x[0]", "slow"), item("a.py::x[1]"), item("a.py::x[2]"), item("a.py::y[0]")]
    items += [item("a.py::y[1]", "slow"), item("a.py::unlisted")]
    assert selection.select(items, {"a.py::x", "a.py::y[1]"}) == [items[1], items[4]]


def test_ci_skips_slow_tests_and_ablations_unless_they_are_named():
    quick = min(selection.quick_names())
    named = min(selection.standard_names() - selection.quick_names())
    items = [item(quick, "slow"), item(named, "slow"), item("a.py::x"), item("a.py::y", "slow")]
    items += [item("a.py::z", "ablation")]
    assert selection.tiers_of(items, None) == ["quick", "standard", "standard", "extended", "extended"]
    assert selection.tiers_of([item(quick, "system")], None) == ["standard"]


@pytest.mark.parametrize(
    ("transport", "tier"), [("zeromq", "standard"), ("tls", "extended"), (None, "extended")], ids=str
)
def test_ci_runs_whole_nodes_on_zeromq_and_only_some_of_their_tests_on_other_transports(transport, tier):
    items = [item("coordinator/real/test_drain.py::x"), item("messaging/real/test_messages.py::x")]
    assert selection.tiers_of(items, transport) == [tier, "standard"]


def test_every_repeated_path_exists():
    paths = {*selection.REPEATED_ON["tls"], *selection.ON_EVERY_TRANSPORT}
    assert [path for path in paths if not (selection.TESTS / path).exists()] == []


def runs_with(parts, file, markers):
    """The transport of each run of these parts that selects a test of the standard tier with these markers."""
    values = {name: name in (*markers, "standard") for name in ("standard", "computes", "system")}
    runs = run.plan("standard", parts, [file])
    return [each.transport for each in runs if eval(each.markers, values)]  # noqa: S307  # pytest's marker expression


@pytest.mark.parametrize(
    ("file", "markers", "part", "transports"),
    [
        ("project/test_selection.py", ["computes"], "computes", [None]),
        ("project/test_selection.py", [], "real", [None]),
        ("project/test_selection.py", ["system"], "system", [None]),
        ("security/test_keystore.py", ["computes", "system"], "system", [None]),
        ("messaging/real/test_messages.py", [], "real", [None, "zeromq", "tls"]),
        ("messaging/real/test_messages.py", ["system"], "system", [None, "zeromq", "tls"]),
    ],
)
def test_each_test_runs_in_exactly_one_part(file, markers, part, transports):
    for other in selection.PARTS:
        assert runs_with([other], file, markers) == (transports if other == part else [])
    assert runs_with(selection.PARTS, file, markers) == transports


def test_the_first_case_that_ci_runs_is_never_listed_as_slow():
    cases = [
        (item("a.py::x[0]", "slow"), inf),
        (item("a.py::x[1]", "ablation"), inf),
        (item("a.py::x[2]"), inf),
        (item("a.py::x[3]"), durations.REAL_LIMIT_CPU_S),
        (item("a.py::x[4]", "computes"), durations.COMPUTES_LIMIT_CPU_S),
        (item("a.py::x[5]", "computes", "system"), durations.SYSTEM_LIMIT_CPU_S),
        (item("a.py::without_cases"), inf),
        (item("a.py::listed", "slow"), durations.REAL_LIMIT_CPU_S),
        (item("released/a.py::x[0]"), inf),
        (item("released/a.py::x[1]"), inf),
    ]
    items, limits = zip(*cases, strict=True)
    assert durations.limits_of(items, {"a.py::listed"}) == list(limits)


def test_recording_lists_costly_cases_and_keeps_those_that_were_not_clearly_quick(tmp_path):
    path = tmp_path / "slow.txt"
    path.write_text("faster  # 3.0 s\nnearly\nslower  # 3.0 s\nunmeasured[a  # b]  # 3.0 s\n", encoding="utf-8")
    seconds = {"faster": 0.4, "nearly": 0.6, "slower": 9.0, "costly": 1.1, "very costly": 2.1, "cheap": 0.9}
    measurements = {name: durations.Measurement(cpu_s, limit_s=1.0) for name, cpu_s in seconds.items()}
    assert durations.unlisted(measurements, path) == ["very costly"]

    durations.record(measurements, path)
    assert durations.read_slow_tests(path) == {
        "costly": "costly  # 1.1 s",
        "nearly": "nearly",
        "slower": "slower  # 9.0 s",
        "unmeasured[a  # b]": "unmeasured[a  # b]  # 3.0 s",
        "very costly": "very costly  # 2.1 s",
    }
    assert durations.unlisted(measurements, path) == []


def test_a_selected_test_that_has_not_run_is_noticed():
    names = {"a/b.py::x", "a/b.py::y[1]", "a/b.py::z"}
    assert selection.not_run(names, {"a/b.py::x[0]", "a/b.py::y[0]"}) == ["a/b.py::y[1]", "a/b.py::z"]
