"""The inbox of a hub, in which the peers take turns."""

import random
import sys
import threading
from collections import deque
from contextlib import suppress

import pytest

from zmesh.patterns.hub.inbox import FairInbox

pytestmark = pytest.mark.computes


@pytest.mark.parametrize("peers", [1, 2, 5])
def test_no_peer_gets_a_second_turn_while_another_waits(peers):
    for seed in range(20):
        chance = random.Random(seed)
        inbox = FairInbox()
        unread = {str(peer): deque() for peer in range(peers)}
        served_meanwhile = {name: set() for name in unread}
        for step in range(1000):
            assert bool(inbox) == any(unread.values())
            if chance.random() < 0.4 + seed / 100:
                name = chance.choice(list(unread))
                inbox.append(name, (name, step))
                unread[name].append(step)
            elif inbox:
                name, number = inbox.popleft()
                assert number == unread[name].popleft()
                served_meanwhile[name].clear()
                for other in unread:
                    if other != name and unread[other]:
                        assert name not in served_meanwhile[other]
                        served_meanwhile[other].add(name)
            else:
                with pytest.raises(IndexError):
                    inbox.popleft()
        assert len(inbox.take_all()) == sum(map(len, unread.values()))
        assert not inbox


def test_threads_that_read_while_another_appends_get_each_entry_once():
    inbox = FairInbox()
    is_complete = threading.Event()

    def read(entries):
        while not is_complete.is_set() or inbox:
            with suppress(IndexError):
                entries.append(inbox.popleft())

    results = [[], []]
    readers = [threading.Thread(target=read, args=(entries,)) for entries in results]
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        for reader in readers:
            reader.start()
        for number in range(10_000):
            inbox.append(str(number // 7 % 3), number)
    finally:
        is_complete.set()
        for reader in readers:
            reader.join()
        sys.setswitchinterval(interval_s)
    assert sorted(results[0] + results[1]) == list(range(10_000))
