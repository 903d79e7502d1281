"""Tables that tell each other their news cover all writes that a simple reference has been told of."""

from __future__ import annotations

import random

import pytest

from zmesh.state.protocol.causal_context import Dot
from zmesh.state.protocol.notice_codec import (
    ANY_KEY,
    NOTICE_MS,
    REFERRAL,
    AnnounceWrites,
    Notice,
    WriterNotices,
    encode_notices,
    hash_key,
)
from zmesh.state.protocol.notice_table import (
    KEEP_S,
    MAX_KEYS,
    MAX_NOTICES,
    MAX_WAITING_WRITES,
    MAX_WRITERS,
    NOTICE_S,
    URGENT_S,
    NoticeTable,
    OwnWrite,
)

SHARDS = 2
# The reference maps (writer, shard, key) to the counter of the latest write that a node has made or been told of.
Reference = dict[tuple[str, int, str], int]


def awaited(table: NoticeTable, writer: str, shard: int, key_hash: int) -> int:
    """The counter that a read would wait for, because of the notices with this hash."""
    notice = table.unchecked.get(shard, {}).get(key_hash, {}).get(f"{writer}~1")
    return 0 if notice is None else notice.counter


def told_by(writer: str, counter: int = 1, key: str = "key", shard: int = 0) -> list[WriterNotices]:
    return [WriterNotices(writer, f"{writer}~1", 0, [Notice(shard, hash_key(key), counter, NOTICE_MS)])]


@pytest.mark.parametrize("key_count", [MAX_KEYS, 4 * MAX_KEYS])
@pytest.mark.parametrize("seed", range(10))
def test_receiver_awaits_every_write_that_its_sender_knew_of(seed: int, key_count: int) -> None:
    chance = random.Random(seed)
    names = "abcde"
    tables = {name: NoticeTable(name, 1) for name in names}
    references: dict[str, Reference] = {name: {} for name in names}
    counters = {(name, shard): 0 for name in names for shard in range(SHARDS)}
    sent_versions: dict[tuple[str, str], int] = {}
    # Each link keeps its messages in order, but delays them independently of the others.
    in_transit: dict[tuple[str, str], list[tuple[list[WriterNotices], Reference]]] = {}
    for step in range(1000):
        now = step * NOTICE_S / 1100
        sender, receiver = link = tuple(chance.sample(names, 2))
        queue = in_transit.setdefault(link, [])
        action = chance.choice(("write", "write", "send", "receive"))
        if action == "write":
            number = chance.randrange(key_count * SHARDS)
            shard = number % SHARDS
            counters[sender, shard] += 1
            dot = Dot(f"{sender}~1", counters[sender, shard])
            tables[sender].wrote(f"key{number}", OwnWrite(shard, 1, dot, 0, now))
            references[sender][sender, shard, f"key{number}"] = counters[sender, shard]
        elif action == "send":
            news = tables[sender].news_for(now, receiver, sent_versions.get(link, 0))
            sent_versions[link] = tables[sender].version
            queue.append((news, dict(references[sender])))
        elif queue:
            news, told = queue.pop(0)
            table = tables[receiver]
            table.receive(now, sender, news)
            assert not table.receive(now, sender, news)
            reference = references[receiver]
            reference |= {write: max(counter, reference.get(write, 0)) for write, counter in told.items()}
            for (writer, shard, key), counter in reference.items():
                by_key = awaited(table, writer, shard, hash_key(key))
                if writer != receiver and key_count <= MAX_KEYS:
                    assert (by_key, awaited(table, writer, shard, ANY_KEY)) == (counter, 0)
                elif writer != receiver:
                    assert counter <= max(by_key, awaited(table, writer, shard, ANY_KEY)) <= counters[writer, shard]


def test_size_of_the_news_does_not_grow_with_the_mesh() -> None:
    def news_bytes(writer_count: int, age_s: float) -> int:
        table = NoticeTable("hub", 1)
        for number in range(writer_count):
            table.receive(0.0, f"node{number:04}", told_by(f"node{number:04}", shard=number % 64))
        return len(encode_notices(AnnounceWrites(table.news_for(age_s, "peer", 0))))

    assert news_bytes(MAX_WRITERS, URGENT_S) == news_bytes(5000, URGENT_S) < 1200
    assert news_bytes(500, 0.0) == news_bytes(5000, 0.0) < 2000


def test_referral_leads_to_the_writers_that_were_left_out() -> None:
    hub = NoticeTable("hub", 1)
    writers = [f"node{number}" for number in range(2 * MAX_WRITERS)]
    for writer in writers:
        hub.receive(0.0, writer, told_by(writer))
    reader = NoticeTable("reader", 1)
    reader.receive(0.0, "hub", hub.news_for(0.0, "reader", 0))
    assert awaited(reader, "hub", 0, REFERRAL)
    reader.receive(0.0, "hub", hub.of_shard(0.0, 0))
    assert all(awaited(reader, writer, 0, hash_key("key")) for writer in writers)


def test_lower_counter_counts_only_once_the_higher_one_has_ended() -> None:
    table = NoticeTable("reader", 1)
    table.receive(0.0, "writer", told_by("writer", 4))
    table.receive(NOTICE_S - 1, "slow", told_by("writer", 3))
    assert awaited(table, "writer", 0, hash_key("key")) == 4
    table.receive(NOTICE_S, "writer", told_by("writer", 3))
    assert awaited(table, "writer", 0, hash_key("key")) == 3


def test_only_own_notices_are_sent_after_they_have_ended() -> None:
    table = NoticeTable("own", 1)
    table.receive(0.0, "other", told_by("other"))
    write_count = 2 * MAX_WAITING_WRITES
    for counter in range(1, write_count + 1):
        table.wrote(f"key{counter}", OwnWrite(3, 1, Dot("own~1", counter), 7, 0.0))
    assert [len(writer.notices) for writer in table.news_for(1.0, "peer", 0)] == [MAX_KEYS + 1, 1]
    summary = WriterNotices("own", "own~1", 7, [Notice(3, ANY_KEY, write_count, 2000)])
    assert table.news_for(10 * KEEP_S, "peer", 0) == [summary]
    assert list(table.current(NOTICE_S, MAX_KEYS)) == []


def test_table_forgets_old_notices_and_those_beyond_its_limit() -> None:
    table = NoticeTable("reader", 1)
    for number in range(MAX_NOTICES + 1):
        table.receive(0.0, "hub", told_by(f"node{number}"))
    assert not awaited(table, "node0", 0, hash_key("key"))
    assert awaited(table, f"node{MAX_NOTICES}", 0, hash_key("key"))
    table.receive(KEEP_S, "hub", [])
    assert table.unchecked == {}
