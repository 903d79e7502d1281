"""Many nodes at once, and nodes that stop: what they do in haste accuses nobody."""

from __future__ import annotations

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.node.control.mesh import GIVING_UP, Mesh, Node, child_of, has_reported_all, make_meshes_wide, wait_for
from zmesh.node.control import admission

pytestmark = pytest.mark.slow

NEAR = 12  # and not the usual 32: so many threads of one process can keep each other from answering in time
BURST = NEAR + 4  # the mesh grows through both kinds of view
KILLED = 3
PATIENCE_S = 90.0  # for what takes some seconds: all of them share this process


def stop_all(nodes: list[Node]) -> None:
    """At once: else the remaining nodes dial those that have stopped."""
    for node in nodes:
        node.plane.call(lambda loop: loop.stop(goodbye=False))


def test_many_join_at_once_and_some_are_killed_and_nobody_else_is_accused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "QUIET_S", 0.5)  # hang-ups are reported this soon
    make_meshes_wide(monkeypatch, NEAR)
    mesh = Mesh(tmp_path, "lab")
    with ExitStack() as stack:
        nodes = [stack.enter_context(Node(mesh.identity(f"n{number}"))) for number in range(BURST)]
        stack.callback(stop_all, nodes)
        for node in nodes[1:]:
            node.dial(nodes[0])
        for node in nodes:
            others = [other for other in nodes if other is not node]
            wait_for(lambda n=node, o=others: n.sees(*o), "all see all", PATIENCE_S)
        killed = nodes[-KILLED:]
        rest = nodes[:-KILLED]
        stop_all(killed)
        for node in rest:
            for other in killed:
                wait_for(lambda n=node, o=other: n.kinds(o.name)[-1] == "died", "it is dead", PATIENCE_S)
        for node in rest:
            wait_for(lambda n=node: has_reported_all(n), "nobody is taken for a stranger", PATIENCE_S)
        assert [(node.name, incident) for node in nodes for incident in node.incidents()] == []


def test_a_stopped_process_comes_back_as_itself_and_accuses_nobody(tmp_path: Path) -> None:
    """When it continues, it finds connections that were closed long ago, some before anything was said on them."""
    with Node(Mesh(tmp_path, "lab").identity("a"), timings=GIVING_UP) as a, child_of(tmp_path, a) as child:
        child.send_signal(signal.SIGSTOP)
        wait_for(lambda: a.kinds("b") == ["joined", "suspected", "died"], "b was asked, probed, and given up")
        child.send_signal(signal.SIGCONT)
        wait_for(lambda: "recovered" in a.kinds("b"), "b is back", seen=lambda: (a.kinds("b"), child.poll()))
        heard = a.plane.last_heard_ms("b") or 0
        wait_for(lambda: (a.plane.last_heard_ms("b") or 0) > heard + 1500, "b continues")
        assert a.kinds("b") == ["joined", "suspected", "died", "recovered"]
        reported, _ = child.communicate()
        assert [line.split()[0] for line in reported.decode().splitlines()] == ["stood_still"]
        wait_for(lambda: has_reported_all(a), "a takes nobody for a stranger", PATIENCE_S)
        assert a.incidents() == []
