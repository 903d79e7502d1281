"""Under overload, the nodes of a large mesh make competing views, which must stay few and cheap."""

import pytest

from tests.registry.protocol.membership.test_join_bursts import targets
from tests.registry.protocol.membership.test_parts import SETTINGS, alive, machine_in, sent, view_of
from zmesh.registry.protocol.messages import Proposal, ViewNotice, ViewUpdate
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


@pytest.mark.parametrize(("are_views_arriving", "waits_s"), [(False, 7), (True, 56)])
def test_a_proposer_waits_longer_for_the_registrars_while_views_arrive(are_views_arriving, waits_s):
    proposer = member_with_changes("n0", 100, [])
    assert set(targets(proposer.restate(0.0, record=b"changed"), Proposal)) == set(proposer.view.registrars())
    for second in range(1, 100):
        effects = []
        for neighbour in proposer.view.neighbours("n0"):
            news = (alive("n9", version=second + 1),) if are_views_arriving else ()
            effects += proposer.receive(second, neighbour, ViewUpdate(0, second, news))
        effects += proposer.handle_timeout(second)
        if targets(effects, Proposal):
            break
    assert second == waits_s
