"""``make test`` sees every command and route. The three tiers have the tests that ``selection.py`` says."""

from types import SimpleNamespace

import pytest

import zmesh.tools.node  # noqa: F401 - it imports all modules that have commands
from tests.project.test_promises import missing_tests
from tests.released.surface import routes
from tests.runner import durations, selection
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


def test_recording_lists_costly_tests_and_keeps_entries_that_were_not_clearly_quick(tmp_path):
    path = tmp_path / "slow.txt"
    path.write_text("faster\nnearly\nunmeasured\n", encoding="utf-8")
    durations.record({"faster": 0.4, "nearly": 0.6, "costly": 1.1, "cheap": 0.9, "released/x": 9.0}, path)
    assert durations.read_slow_names(path) == {"costly", "nearly", "unmeasured"}


def test_a_selected_test_that_has_not_run_is_noticed():
    names = {"a/b.py::x", "a/b.py::y[1]", "a/b.py::z"}
    assert selection.not_run(names, {"a/b.py::x[0]", "a/b.py::y[0]"}) == ["a/b.py::y[1]", "a/b.py::z"]
