import pytest

from zmesh.node.revival.coverage import stranded_nodes


@pytest.mark.parametrize(
    ("stopped", "expected"),
    [
        pytest.param({"a": ()}, [], id="no data"),
        pytest.param({"a": None}, ["a"], id="killed"),
        pytest.param({"a": ((),)}, ["a"], id="stopped alone"),
        pytest.param({"a": (("down", "up"),)}, [], id="one holder is enough"),
        pytest.param({"a": (("down",), ("up",))}, ["a"], id="every shard needs a holder"),
        pytest.param({"a": (("b",),), "b": (("up",),)}, [], id="chain to a running node"),
        pytest.param({"a": (("b",),), "b": (("c",),), "c": ((),)}, ["c"], id="only the end of a chain"),
        pytest.param({"a": (("b",),), "b": (("a",),)}, ["a"], id="one node of a cycle"),
    ],
)
def test_stranded_nodes(stopped, expected):
    assert stranded_nodes(stopped, lambda name: name == "up") == expected
