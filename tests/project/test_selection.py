"""``make test`` sees every command and route. ``tests/run.py`` checks that each selected test has really run."""

from types import SimpleNamespace

import pytest

import zmesh.tools.node  # noqa: F401 - it imports all modules that have commands
from tests import selection
from tests.project.test_promises import missing_tests
from tests.released.surface import routes
from zmesh.tools.framework.options import COMMANDS

pytestmark = pytest.mark.computes


def test_every_command_and_route_has_a_quick_test():
    quick = selection.read_table("quick.toml")
    assert quick["commands"].keys() == COMMANDS.keys()
    assert quick["routes"].keys() == {route for route in routes() if not route.startswith("HEAD ")}
    assert missing_tests(selection.selected_names()) == []


def test_a_name_selects_one_case_and_none_that_needs_the_system():
    def item(name, *markers):
        return SimpleNamespace(nodeid=f"tests/{name}", get_closest_marker=dict.fromkeys(markers, True).get)

    items = [item("a.py::x[0]", "slow"), item("a.py::x[1]"), item("a.py::x[2]"), item("a.py::y[0]")]
    items += [item("a.py::y[1]", "slow"), item("a.py::z", "system"), item("a.py::unlisted")]
    assert selection.select(items, {"a.py::x", "a.py::y[1]", "a.py::z"}) == [items[1], items[4]]


def test_a_selected_test_that_has_not_run_is_noticed():
    names = {"a/b.py::x", "a/b.py::y[1]", "a/b.py::z"}
    assert selection.not_run(names, {"tests.a.b::x[0]", "tests.a.b::y[0]"}) == ["a/b.py::y[1]", "a/b.py::z"]
