"""When a node checks the path to a member, and whom it tells if there is none, by a virtual clock."""

from __future__ import annotations

import pytest

from zmesh.base.records import Contact, RelayAddress
from zmesh.registry.protocol.path_search import CheckPath, OfferPath, PathSearch, Redial, SendReport, Symptom


def contact(name, *via):
    return Contact(name, 1, ("10.0.0.1",), 7650, name, via)


class Caller:
    """Drives a ``PathSearch`` whose checks end at once, and is its ``Connectivity``."""

    def __init__(self, *others):
        self.search = PathSearch(self)
        self.now = 0.0
        self.members = {name: contact(name) for name in ("lamp", *others)}
        self.failure = "no response"
        self.responding = set()
        self.connecting = set()
        self.effects = []

    def member(self, node_id):
        return self.members.get(node_id)

    def is_responding(self, node_id, since):
        return node_id in self.responding

    def is_connecting(self, node_id):
        return node_id in self.connecting

    def intermediaries(self, node_id):
        return [each for name, each in self.members.items() if name != node_id]

    def suspect(self, symptom=Symptom.SILENT):
        self.search.suspect(self.now, self.members["lamp"], symptom)

    def wait(self, seconds):
        end = self.now + seconds
        while (due := self.search.next_deadline()) is not None and due <= end:
            self.now = max(self.now, due)
            self._do(self.search.handle_timeout(self.now))
        self.now = end

    def _do(self, effects):
        for effect in effects:
            self.effects.append((self.now, effect))
            if isinstance(effect, CheckPath):
                self._do(self.search.checked(self.now, effect.contact.node_id, self.failure))

    def times(self, kind):
        return [at for at, effect in self.effects if isinstance(effect, kind)]

    def reports(self):
        return [effect for _, effect in self.effects if isinstance(effect, SendReport)]


@pytest.mark.parametrize(
    ("symptom", "wait_s", "timeout_s"),
    [(Symptom.NO_ROUTE, 0.5, 1.2), (Symptom.SILENT, 1.0, 2.5), (Symptom.STALLED, 0, 2.5)],
)
def test_a_check_follows_a_symptom(symptom, wait_s, timeout_s):
    caller = Caller("server")
    assert caller.search.next_deadline() is None
    caller.suspect(symptom)
    caller.wait(1)
    assert caller.effects[0] == (wait_s, CheckPath(contact("lamp"), timeout_s))


def test_a_member_that_is_heard_in_time_is_checked_only_if_it_acknowledges_nothing():
    caller = Caller("server")
    caller.responding.add("lamp")
    caller.suspect()
    caller.wait(10)
    assert not caller.effects
    caller.suspect(Symptom.STALLED)
    caller.wait(0)
    assert caller.times(CheckPath) == [10]


def test_a_new_relay_ends_the_backoff_of_a_search():
    caller = Caller("server")
    caller.suspect()
    caller.wait(17)
    assert caller.search.next_deadline() > 20
    caller.search.relay_added(caller.now)
    caller.wait(0)
    assert caller.times(SendReport)[-1] == 17


def test_a_silent_member_that_can_be_dialled_is_checked_rarely_and_never_told():
    caller = Caller("server")
    caller.failure = ""
    for _ in range(13):
        caller.suspect()
        caller.wait(1)
    assert caller.times(CheckPath) == [1, 7, 13]
    assert not caller.reports()


def test_reports_go_to_the_best_intermediary_and_to_each_other_one_in_turn():
    caller = Caller("best", "second", "third")
    caller.suspect()
    caller.wait(4)
    assert [each.intermediary.node_id for each in caller.reports()] == [
        "best",
        "second",
        "best",
        "third",
        "best",
        "second",
    ]


def test_a_failure_lasts_after_five_seconds_and_an_unused_path_is_given_up():
    caller = Caller("server")
    caller.suspect()
    caller.wait(7)
    assert not caller.search.unreachable()
    caller.wait(1)
    assert caller.search.unreachable() == [(contact("lamp"), "no response")]
    assert [each.is_lasting for each in caller.reports()] == [False, False, False, True]
    assert caller.times(OfferPath) == [8]
    caller.wait(100)
    assert caller.times(CheckPath) == [1, 2, 4, 8, 16, 24, 32, 40, 48, 56]
    assert not caller.search.unreachable()


def test_a_dead_member_is_not_reported_as_unreachable():
    caller = Caller("server")
    caller.suspect()
    caller.wait(2)
    del caller.members["lamp"]
    caller.wait(14)
    assert not any(each.is_lasting for each in caller.reports())
    assert caller.search.next_deadline() is None


def test_the_relays_of_a_member_are_tried_before_it_is_told():
    caller = Caller("server")
    caller.members["lamp"] = contact("lamp", RelayAddress("server", 8, 1))
    caller.suspect()
    caller.wait(3)
    assert (caller.times(Redial), caller.times(SendReport)) == ([1], [2.5])


def test_only_a_handshake_through_a_relay_ends_a_failure():
    caller = Caller("server")
    caller.suspect()
    caller.wait(10)
    caller.search.answered(caller.now, "lamp", is_relayed=False)
    assert caller.search.unreachable()
    caller.search.answered(caller.now, "lamp", is_relayed=True)
    assert not caller.search.unreachable()


def test_a_running_handshake_postpones_the_search_for_a_limited_time():
    caller = Caller("server")
    caller.connecting.add("lamp")
    caller.suspect()
    caller.wait(16)
    assert caller.times(CheckPath) == [16]


def test_few_checks_run_at_a_time():
    caller = Caller(*(f"n{number}" for number in range(20)))
    for each in caller.members.values():
        caller.search.suspect(0.0, each, Symptom.STALLED)
    first, *others = caller.search.handle_timeout(0.0)
    assert len(others) == 3
    assert caller.search.next_deadline() is None
    caller.search.checked(1.0, first.contact.node_id, "")
    assert len(caller.search.handle_timeout(1.0)) == 1
