"""The parts of a node by themselves: the log against a plain list, the account of the disk, majorities."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.state.protocol.raft.group import GROUP_ID
from zmesh.errors import InternalError, ProtocolViolation
from zmesh.state.protocol.raft.leader import Peer, PeerState
from zmesh.state.protocol.raft.log import ENTRY_BYTES, DiskState, Log
from zmesh.state.protocol.raft.messages import (
    Configuration,
    EntryBatch,
    EntryKind,
    HardState,
    RaftSettings,
    Send,
    TimeoutNow,
    count_entries,
    grouped,
    numbered,
)

Entry = tuple[int, EntryKind, bytes]


# -- the log -----------------------------------------------------------------------------------------------------------


class PlainLog:
    """One entry after the other, and what was compacted forgotten."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.base = (0, 0)

    def term_at(self, index: int) -> int | None:
        if index == self.base[0]:
            return self.base[1]
        at = index - self.base[0] - 1
        return self.entries[at][0] if 0 <= at < len(self.entries) else None

    @property
    def last_index(self) -> int:
        return self.base[0] + len(self.entries)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("append", "append", "append", "truncate", "compact")), st.integers(0, 5), st.floats(0, 1)
    ),
    max_size=25,
)


@given(STEPS)
def test_the_log_is_a_list_of_entries(steps: list[tuple[str, int, float]]) -> None:
    log = Log()
    plain = PlainLog()
    term = 1
    for number, (what, size, share) in enumerate(steps):
        index = plain.base[0] + int(share * len(plain.entries))
        if what == "append" and size:
            if size == 5:
                term += 1
            kind = EntryKind(size % 2)
            payloads = [f"{number}.{i}".encode() * i for i in range(size)]
            log.append(term, kind, payloads)
            plain.entries += [(term, kind, payload) for payload in payloads]
        elif what == "truncate" and index < plain.last_index:
            log.truncate(index + 1)
            del plain.entries[index - plain.base[0] :]
        elif what == "compact":
            log.compact(index)
            gone = index - plain.base[0]
            before = plain.term_at(index)
            plain.base = (index, before or 0)
            del plain.entries[:gone]
        assert_same(log, plain)


def assert_same(log: Log, plain: PlainLog) -> None:
    first = plain.base[0] + 1
    assert (log.base_index, log.base_term, log.last_index) == (*plain.base, plain.last_index)
    assert log.last_term == plain.term_at(plain.last_index)
    assert log.size_bytes == sum(len(payload) for _, _, payload in plain.entries)
    assert [log.term_at(i) for i in range(first + 30)] == [plain.term_at(i) for i in range(first + 30)]
    for start, end in itertools.combinations(range(first, plain.last_index + 2), 2):
        runs = log.batches(start, end)
        assert [entry[1:] for entry in numbered(start, runs)] == plain.entries[start - first : end - first]
        assert count_entries(runs) == end - start
    for index, term in itertools.product(range(plain.base[0], plain.last_index + 2), range(7)):
        candidates = [i for i in range(first, min(index, plain.last_index) + 1) if (plain.term_at(i) or 0) <= term]
        like = max(candidates, default=plain.base[0])
        assert log.find_conflict_by_term(index, term) == (like, plain.term_at(like))


@given(st.lists(st.integers(0, 300), min_size=1, max_size=40), st.integers(0, 1000))
def test_a_message_has_as_many_entries_as_fit_and_one_at_least(sizes: list[int], limit: int) -> None:
    log = Log()
    log.append(1, EntryKind.COMMAND, [bytes(size) for size in sizes])
    end = log.end_within(1, limit)
    costs = [size + ENTRY_BYTES for size in sizes]
    assert end > 1
    assert end == 2 or sum(costs[: end - 1]) <= limit
    assert end == len(sizes) + 1 or sum(costs[:end]) > limit


def test_entries_of_a_file_are_runs_again() -> None:
    entries = [
        (1, EntryKind.NO_OP, b""),
        (1, EntryKind.COMMAND, b"a"),
        (1, EntryKind.COMMAND, b"b"),
        (2, EntryKind.COMMAND, b"c"),
    ]
    runs = grouped(entries)
    assert [len(run.payloads) for run in runs] == [1, 2, 1]
    assert [entry[1:] for entry in numbered(5, runs)] == entries


def test_a_log_that_would_go_back_to_an_earlier_term_is_a_bug() -> None:
    log = Log()
    log.append(3, EntryKind.COMMAND, [b"x"])
    with pytest.raises(InternalError, match="entry of term 2 after one of term 3"):
        log.append(2, EntryKind.COMMAND, [b"y"])


# -- the disk ----------------------------------------------------------------------------------------------------------


def log_of(*terms: int) -> Log:
    log = Log()
    for term in terms:
        log.append(term, EntryKind.COMMAND, [f"{term}".encode()])
    return log


def test_a_promise_leaves_when_everything_before_it_is_on_the_disk() -> None:
    disk = DiskState(HardState(), 0)
    log = log_of(1, 1)
    send = Send("b", TimeoutNow(GROUP_ID, 1))
    assert disk.hold([send]) == [send], "there is nothing to wait for"
    first = disk.write(1, "", log)
    log.append(1, EntryKind.COMMAND, [b"more"])
    second = disk.write(1, "", log)
    assert first is not None
    assert second is not None
    assert disk.hold([send]) == []
    assert (disk.persisted(first.token), disk.stored_index) == ([], 2)
    assert (disk.persisted(second.token), disk.stored_index) == ([send], 3)


def test_what_has_not_changed_is_not_written() -> None:
    disk = DiskState(HardState(1, "a"), 2)
    log = log_of(1, 1)
    assert disk.write(1, "a", log) is None
    write = disk.write(2, "", log)
    assert write is not None
    assert (write.hard_state, write.batches, write.truncate_from) == (HardState(2, ""), (), 0)


def test_an_entry_that_was_cut_off_while_it_was_written_is_not_stable() -> None:
    disk = DiskState(HardState(1), 0)
    log = log_of(1, 1, 1)
    old = disk.write(1, "", log)
    log.truncate(2)
    disk.truncated(2)
    log.append(2, EntryKind.COMMAND, [b"new"])
    new = disk.write(2, "", log)
    assert old is not None
    assert new is not None
    assert (new.truncate_from, new.first) == (2, 2)
    disk.persisted(old.token)
    assert disk.stored_index == 1
    disk.persisted(new.token)
    assert disk.stored_index == 2


def test_after_a_failure_everything_is_written_again() -> None:
    disk = DiskState(HardState(1), 0)
    log = log_of(1, 1)
    first = disk.write(1, "", log)
    log.append(1, EntryKind.COMMAND, [b"more"])
    second = disk.write(1, "b", log)
    assert first is not None
    assert second is not None
    disk.persisted(first.token)
    assert disk.hold([Send("b", TimeoutNow(GROUP_ID, 1))]) == []
    assert disk.failed(second.token, 5.0)
    assert not disk.failed(second.token, 5.0)
    assert disk.write(1, "b", log) is None, "not before its time"
    disk.retry_at = None
    again = disk.write(1, "b", log)
    assert again is not None
    assert (again.hard_state, again.truncate_from, again.first, count_entries(again.batches)) == (
        HardState(1, "b"),
        3,
        3,
        1,
    )
    assert disk.persisted(again.token) == [], "what was promised then is not said any more"


# -- followers ---------------------------------------------------------------------------------------------------------


def test_what_a_follower_has_does_not_become_less() -> None:
    peer = Peer("b", 0.0, 11, 1)
    assert peer.matched(10)
    assert not peer.matched(4)
    assert (peer.match, peer.next, peer.state) == (10, 11, PeerState.REPLICATE)


def test_only_so_many_messages_are_sent_without_an_answer() -> None:
    peer = Peer("b", 0.0, 1, 1)
    assert peer.has_room(RaftSettings(window_messages=3))
    peer.sent(2, 100)
    assert not peer.has_room(RaftSettings(window_messages=3)), "while it is probed there is one"
    peer.matched(1)
    for end in (3, 4, 5):
        assert peer.has_room(RaftSettings(window_messages=3))
        peer.sent(end, 100)
    assert not peer.has_room(RaftSettings(window_messages=3))
    peer.matched(2)
    assert peer.has_room(RaftSettings(window_messages=3))
    assert peer.has_room(RaftSettings(window_bytes=201))
    assert not peer.has_room(RaftSettings(window_bytes=200))


# -- members -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", range(1, 8))
def test_a_majority_is_more_than_half(count: int) -> None:
    voters = tuple("abcdefg"[:count])
    configuration = Configuration(voters, ("x", "y"))
    for chosen in range(count + 1):
        is_enough = chosen > count / 2
        assert configuration.has_majority(lambda name, chosen=chosen: name in voters[:chosen]) is is_enough
        assert configuration.majority_value(dict.fromkeys(voters[:chosen], 9)) == (9 if is_enough else 0)


def test_two_sets_of_voters_must_both_agree() -> None:
    configuration = Configuration(("a", "b", "c"), (), ("c", "d", "e"))
    assert configuration.majority_value({"a": 5, "b": 5, "d": 3, "e": 2}) == 2
    assert not configuration.has_majority(lambda name: name in "abc")
    assert configuration.has_majority(lambda name: name in "acd")


def test_where_there_are_no_voters_nothing_is_decided() -> None:
    assert not Configuration().has_majority(lambda _: True)
    assert Configuration((), ("a",)).majority_value({"a": 7}) == 0


def test_a_configuration_is_three_lines_of_names() -> None:
    configuration = Configuration(("a", "b"), (), ("a", "c"))
    assert configuration.to_bytes() == b"a b\n\na c"
    assert Configuration.from_bytes(configuration.to_bytes()) == configuration
    for data in (b"", b"a\nb", b"a\nb\nc\nd", b"\xff\n\n"):
        with pytest.raises(ProtocolViolation):
            Configuration.from_bytes(data)


def test_a_run_is_a_tuple_that_costs_nothing_for_each_entry() -> None:
    log = Log()
    payloads = [b"x"] * 1000
    log.append(1, EntryKind.COMMAND, payloads)
    assert log.batches(1, 1001) == (EntryBatch(1, EntryKind.COMMAND, payloads),)
