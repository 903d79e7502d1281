"""Under overload, the nodes of a large mesh have competing views, which must not be sent in full."""

import pytest

from tests.registry.protocol.membership.test_parts import SETTINGS, alive, machine_in, sent, view_of
from zmesh.registry.protocol.messages import ViewNotice
from zmesh.registry.protocol.view import ViewStore


def member_with_changes(name, size, changed):
    store = ViewStore(SETTINGS.near_size)
    view = store.changed(view_of(size, store), [alive(each, version=2) for each in changed], [])
    return machine_in(view, store, name)


@pytest.mark.parametrize(("size", "changes"), [(40, 1), (200, 20)])
def test_a_node_with_an_unknown_view_gets_only_the_statements_that_differ(size, changes):
    changed = [f"n{number}" for number in range(10, 10 + changes)]
    asking = member_with_changes("n0", size, ["n5"])
    answering = member_with_changes("n1", size, changed)
    (request,) = sent(asking.receive(0.1, "n1", ViewNotice(answering.view.digest, size)))
    (update,) = sent(answering.receive(0.2, "n0", request))
    assert {each.node_id for each in update.alive} == {"n5", *changed}
    asking.receive(0.3, "n1", update)
    assert {name for name, each in asking.view.members.items() if each.version == 2} == {"n5", *changed}
