from itertools import pairwise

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


@pytest.mark.parametrize("length", [10, 1000, 10_000])
@pytest.mark.parametrize("step", [1, -1])
def test_chain_of_any_length_and_order_needs_only_its_end(length, step):
    names = [f"job-{number}" for number in range(length)]
    stopped = {name: ((holder,),) for name, holder in pairwise(names)} | {names[-1]: ((),)}
    assert stranded_nodes(dict(list(stopped.items())[::step]), lambda _name: False) == [names[-1]]
