"""Which relays a node keeps, by a virtual clock."""

from __future__ import annotations

import random

from zmesh.base.records import MAX_RELAYS, Contact
from zmesh.registry.protocol.handshake import DialBack, RelayQuestion
from zmesh.registry.protocol.relay_selection import (
    IDLE_S,
    MAX_QUESTIONS,
    STALE_S,
    TUNNEL_TIMEOUT_S,
    AskPeer,
    CloseTunnel,
    OpenTunnel,
    PeerCannotDial,
    Reconnect,
    RelaySelector,
)


def contact(name):
    return Contact(name, 1, ("10.0.0.1",), 7650, name.partition("/")[0])


class Laptop:
    """Drives a ``RelaySelector`` among peers that answer at once."""

    def __init__(self, *relaying):
        self.selector = RelaySelector("laptop")
        self.now = 0.0
        self.relaying = set(relaying)
        self.reach_it = set()
        self.dead = set()
        self.closed = set()
        self.hints = {}
        self.members = {"laptop", *relaying}
        self.tunnels = set()
        self.is_busy = True
        self.effects = []

    @property
    def relays(self):
        return [via.relay for via in self.selector.via]

    def told(self, kind):
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def do(self, effects):
        self.effects += effects
        for effect in effects:
            match effect:
                case AskPeer(peer, _) if peer.node_id in self.dead:
                    self.selector.unanswered(peer.node_id)
                case AskPeer(peer, question):
                    self.do(
                        self.selector.answered(self.now, peer, self._answer(peer.node_id, question), is_direct=True)
                    )
                case OpenTunnel(relay, _):
                    self.tunnels.add(relay)
                case CloseTunnel(relay):
                    self.tunnels.remove(relay)

    def _answer(self, name, question):
        offers = name in self.relaying
        if question is RelayQuestion.RELAY:
            return DialBack(offers_relay=offers, offset=8 * offers)
        failure = "" if name in self.reach_it else "nothing answers"
        return DialBack(failure, tuple(map(contact, self.hints.get(name, ()))), offers)

    def suspect_unreachable(self, *names):
        for name in names:
            self.do(self.selector.suspect_unreachable(self.now, contact(name)))
            self._report_lines()

    def _report_lines(self):
        for name in sorted(self.tunnels):
            is_up = name not in self.dead | self.closed
            failure = "" if is_up else "refused"
            is_busy = is_up and self.is_busy
            self.do(self.selector.tunnel_changed(self.now, name, is_up=is_up, is_busy=is_busy, failure=failure))

    def wait(self, seconds):
        for _ in range(int(seconds)):
            self.now += 1
            self._report_lines()
            self.do(self.selector.reconcile(self.now, self.members, map(contact, sorted(self.relaying & self.members))))
            self._report_lines()


def test_a_peer_that_can_dial_back_is_asked_more_and_more_rarely_and_never_to_relay():
    laptop = Laptop("server")
    laptop.reach_it.add("server")
    for _ in range(120):
        laptop.suspect_unreachable("server")
        laptop.wait(1)
    assert {ask.question for ask in laptop.told(AskPeer)} == {RelayQuestion.DIAL_BACK}
    assert len(laptop.effects) == len(laptop.told(AskPeer)) < 10


def test_few_questions_are_open_at_a_time():
    choice = RelaySelector("laptop")
    assert sum(len(choice.suspect_unreachable(0.0, contact(f"n{number}"))) for number in range(100)) == MAX_QUESTIONS


def test_a_report_gets_a_relay_although_questions_to_unreachable_peers_are_open():
    choice = RelaySelector("laptop")
    for number in range(MAX_QUESTIONS):
        choice.suspect_unreachable(0.0, contact(f"n{number}"))
    effects = choice.path_report_received(
        0.0, contact("n0"), DialBack("no response", (contact("server"),), offers_relay=True)
    )
    assert effects == [AskPeer(contact("server"), RelayQuestion.RELAY)]


def test_a_presumed_failure_takes_a_relay_and_does_not_replace_a_known_one():
    laptop = Laptop("a", "b")
    laptop.do(laptop.selector.presume_cannot_dial(0.0, contact("other"), (contact("a"),)))
    assert laptop.tunnels == {"a"}
    assert laptop.selector.presume_cannot_dial(0.0, contact("other"), (contact("b"),)) == []


def test_a_peer_that_cannot_dial_back_relays_and_a_second_member_is_kept_in_reserve():
    laptop = Laptop("a", "b", "c")
    laptop.suspect_unreachable("a")
    assert laptop.relays == ["a"]
    laptop.wait(60)
    assert laptop.relays == ["a", "b"]
    laptop.dead.add("a")
    laptop.wait(3)
    assert laptop.relays == ["b", "c"]
    assert len(laptop.told(Reconnect)) == 1, "one line has stood all the time, so the network is the same"


def test_the_search_for_a_reserve_ends_if_all_others_can_dial_this_node():
    others = [f"n{number}" for number in range(100)]
    laptop = Laptop("server", *others)
    laptop.reach_it.update(others)
    laptop.suspect_unreachable("server")
    laptop.wait(300)
    assert laptop.relays == ["server"]
    assert len(laptop.told(AskPeer)) == 2 + 32


def test_a_new_first_tunnel_replaces_all_connections_and_makes_a_new_contact():
    laptop = Laptop("server")
    laptop.suspect_unreachable("server")
    before = laptop.selector.via
    laptop.dead.add("server")
    laptop.wait(10 * STALE_S)
    assert laptop.selector.via == before
    laptop.dead.clear()
    laptop.wait(1)
    assert laptop.relays == ["server"]
    assert laptop.selector.via != before
    assert len(laptop.told(Reconnect)) == 2


def test_a_peer_that_does_not_relay_is_served_by_a_relay_that_it_can_dial():
    laptop = Laptop("near", "far")
    laptop.reach_it.add("far")
    laptop.suspect_unreachable("near")
    laptop.hints["other"] = ["far"]
    laptop.suspect_unreachable("other")
    assert laptop.relays == ["near", "far"]
    assert not laptop.told(PeerCannotDial)


def test_a_node_without_a_tunnel_learns_soon_of_a_relay_that_has_started():
    laptop = Laptop()
    for _ in range(100):
        laptop.suspect_unreachable("declining")
        laptop.wait(1)
    laptop.relaying = {"new"}
    laptop.hints = {"declining": ["new"]}
    laptop.wait(2)
    laptop.suspect_unreachable("declining")
    assert laptop.relays == ["new"]


def test_a_node_whose_tunnels_have_all_ended_asks_a_peer_that_is_no_member_any_more():
    laptop = Laptop("a", "b", "c")
    laptop.suspect_unreachable("a", "b")
    laptop.hints["c"] = ["a"]
    laptop.suspect_unreachable("c")
    laptop.wait(20)
    assert laptop.relays == ["a", "b"]
    laptop.dead = {"a", "b"}
    laptop.members = {"laptop"}
    laptop.wait(1)
    assert laptop.relays == ["c"]


def test_a_revoked_relay_is_given_up_even_if_it_is_the_last():
    laptop = Laptop("server")
    laptop.suspect_unreachable("server")
    laptop.do(laptop.selector.revoked("server"))
    assert not laptop.relays
    assert not laptop.tunnels


def test_each_dead_end_is_reported_with_its_cause():
    laptop = Laptop("closed")
    laptop.closed.add("closed")
    laptop.suspect_unreachable("declining", "closed")
    laptop.wait(TUNNEL_TIMEOUT_S)
    told = {each.node_id: each for each in laptop.told(PeerCannotDial)}
    assert (told["declining"].answer.failure, told["declining"].relay) == ("nothing answers", None)
    assert (told["closed"].failure, told["closed"].relay.offset) == ("refused", 8)
    assert not laptop.relays


def test_relays_are_dropped_only_when_nobody_calls_and_all_can_dial_back():
    for is_busy, is_reached in ((True, True), (False, False), (False, True)):
        laptop = Laptop("server")
        laptop.suspect_unreachable("server")
        laptop.is_busy = is_busy
        laptop.reach_it = {"server"} if is_reached else set()
        laptop.wait(IDLE_S + 3)
        assert bool(laptop.relays) == bool(laptop.tunnels) == (is_busy or not is_reached)


def test_tunnels_are_always_limited_and_a_living_peer_is_served_in_the_end():
    names = [f"n{number}" for number in range(8)]
    for seed in range(10):
        dice = random.Random(seed)
        laptop = Laptop(*names)
        for _ in range(60):
            laptop.dead = set(dice.sample(names, dice.randrange(8))) if dice.random() < 0.2 else laptop.dead
            laptop.hints[name := dice.choice(names)] = dice.sample(names, dice.randrange(3))
            laptop.is_busy = dice.random() < 0.7
            laptop.suspect_unreachable(name)
            if dice.random() < 0.1:
                laptop.do(laptop.selector.reset(laptop.now))
            laptop.wait(dice.randrange(3))
            assert set(laptop.relays) <= laptop.tunnels, seed
            assert len(laptop.tunnels) <= MAX_RELAYS, seed
        laptop.dead = set(names[1:])
        laptop.hints = {}
        for _ in range(35):
            laptop.wait(1)
            laptop.suspect_unreachable(names[0])
        assert laptop.relays == names[:1], seed


def test_the_search_for_a_reserve_relay_continues_until_it_is_on_another_machine():
    laptop = Laptop("a", "a/2", "a/3", "b", "c")
    laptop.suspect_unreachable("a")
    laptop.wait(10)
    assert laptop.relays == ["a", "a/2", "b"]


def test_a_new_node_shares_the_relays_of_its_machine_and_reconnects_only_before_the_tunnels_are_up():
    laptop = Laptop("a", "b")
    for name in "aab":
        laptop.do(laptop.selector.open_first_tunnel(0.0, contact(name), 8))
    assert laptop.effects == [OpenTunnel("a", 8), Reconnect(restarts_handshakes=False), OpenTunnel("b", 8)]
    laptop.wait(1)
    assert laptop.relays == ["a", "b"]
    assert len(laptop.told(Reconnect)) == 1
    assert laptop.selector.open_first_tunnel(laptop.now, contact("c"), 8) == []
    laptop.do(laptop.selector.reset(laptop.now))
    laptop.wait(1)
    assert len(laptop.told(Reconnect)) == 2
