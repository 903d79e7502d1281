"""The time limit of a program's exit does not cut off a node that is still delivering its events."""

from types import SimpleNamespace

from zmesh.client.node_thread import leave


def test_a_node_is_hurried_only_after_it_has_delivered_its_last_events():
    calls = []

    def join(_timeout_s):
        calls.append("join")
        node.is_delivering_last_events = calls.count("join") < 3

    thread = SimpleNamespace(is_alive=lambda: True, join=join)
    node = SimpleNamespace(thread=thread, is_ended=False, stop=lambda: calls.append("stop"))
    leave([node], 2)
    assert calls == ["stop", "join", "join", "join", "stop", "join"]
