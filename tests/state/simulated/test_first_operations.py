"""The first operation of a new node has the same result as on any other node."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest

from tests.support.directed import DirectedNode, directed
from tests.support.stateful import Steps
from zmesh import ConsistencyLevel

EVENTUAL = ConsistencyLevel.EVENTUAL
CAUSAL = ConsistencyLevel.CAUSAL


class Operation(NamedTuple):
    """A method with its arguments, and the value that it makes of the previous value."""

    method: str
    arguments: tuple
    model: Callable


# The first operation of each type also gives the values their initial content.
WRITES = {
    "counter": [Operation("add", (5,), lambda old: (old or 0) + 5), Operation("delete", (), lambda _: 0)],
    "flag": [
        Operation("enable", (), lambda _: True),
        Operation("disable", (), lambda _: False),
        Operation("delete", (), lambda _: False),
    ],
    "register": [
        Operation("set", (1,), lambda _: 1),
        Operation("set", (2,), lambda _: 2),
        Operation("delete", (), lambda _: None),
    ],
    "multi_register": [
        Operation("set", (1,), lambda _: [1]),
        Operation("set", (2,), lambda _: [2]),
        Operation("delete", (), lambda _: []),
    ],
    "set": [
        Operation("add", ("a",), lambda old: sorted({*(old or ()), "a"})),
        Operation("add", ("b",), lambda old: sorted({*old, "b"})),
        Operation("discard", ("a",), lambda old: [each for each in old if each != "a"]),
        Operation("delete", (), lambda _: []),
    ],
    "map": [
        Operation("set", ("a", 1), lambda old: (old or {}) | {"a": 1}),
        Operation("set", ("b", 2), lambda old: old | {"b": 2}),
        Operation("discard", ("a",), lambda old: {name: old[name] for name in old if name != "a"}),
        Operation("delete", (), lambda _: {}),
    ],
    "key": [
        Operation("put", (b"1",), lambda _: b"1"),
        Operation("put", (b"2",), lambda _: b"2"),
        Operation("delete", (), lambda _: None),
    ],
}


class ModelledValue:
    """A shared value, and what all nodes should read."""

    def __init__(self, name, kind, level):
        self.key = f"{name} {kind} {level.name}"
        self.kind = kind
        self.level = level
        self.expected = None

    async def apply(self, node, *operations):
        shared = getattr(node.network.state, self.kind)(self.key, consistency=self.level)
        for operation in operations:
            if isinstance(operation, Operation):
                await getattr(shared, operation.method)(*operation.arguments)
                self.expected = operation.model(self.expected)
                continue
            if operation == "watch":
                watch = shared.watch()
                found = await anext(watch)
                await watch.aclose()
            else:
                found = await (shared.get() if self.kind == "key" else shared.value())
            assert found == self.expected, f"{node.name} reads {self.key!r}"


def values_for(name, key_levels):
    return [
        ModelledValue(name, kind, level)
        for kind in WRITES
        for level in (key_levels if kind == "key" else (EVENTUAL, CAUSAL))
    ]


async def begin(mesh, steps, name, values):
    """Start a node, which uses each of its values once or twice."""
    node = DirectedNode(mesh, name)
    node.restarts_ephemeral = name == "container"
    await node.start(client=name.endswith("client"), voter=False)
    mesh.nodes.append(node)
    await asyncio.sleep(steps.choose("delay", (0.0, 0.0, 0.0, 0.1, 2.5)))
    calls = []
    for value in values:
        steps.note(value.key)
        options = ("read", "watch", *WRITES[value.kind])
        operations = [steps.choose(value.kind, options) for _ in range(steps.random.randint(1, 2))]
        calls.append(node.call(value.apply, node, *operations))
    await asyncio.gather(*calls)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("has_epoch", [False, True])
@partial(directed, longest_s=120.0)
async def test_new_nodes_of_every_kind_can_begin_with_any_operation(mesh, seed, has_epoch):
    # The first QUORUM operation makes the nodes agree on the placement of the shards.
    key_levels = [level for level in ConsistencyLevel if has_epoch or level is not ConsistencyLevel.QUORUM]
    with Steps(seed) as steps:
        servers = [await mesh.node(name, voter=True) for name in steps.choose("servers", ("a", "ab", "abc", "abcd"))]
        first = servers[0]
        names = steps.random.sample(["a/worker", "a/client", "client", "container", "x", "x/2", "y", "z"], 6)
        values = {name: values_for(name, key_levels) for name in names}
        everything = [value for name in names for value in values[name]]
        await asyncio.gather(*(first.call(each.apply, first, WRITES[each.kind][0]) for each in everything))
        await asyncio.sleep(steps.random.uniform(1.0, 4.0))
        await asyncio.gather(*(begin(mesh, steps, name, values[name]) for name in names))
        await asyncio.sleep(5.0)
        await asyncio.gather(*(servers[-1].call(each.apply, servers[-1], "read") for each in everything))
