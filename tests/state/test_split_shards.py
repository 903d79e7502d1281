"""A shard with many writers has a row for each, so that a commit stores only what has changed."""

from __future__ import annotations

import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue

import pytest

from tests.state.protocol.crdt.reference import state
from tests.support.former_writers import COUNTER, NUMBER, add_former_writers, former_writer
from zmesh.state.protocol.causal_context import CausalContext, Dot
from zmesh.state.protocol.crdt import KeyDelta, Shard
from zmesh.state.weak.disk import FileDisk, changes_of
from zmesh.state.weak.redaction import UnreadableValues


def opened(path: Path) -> closing[FileDisk]:
    return closing(FileDisk(path, "desk", lambda call, *arguments: call(*arguments), print))


def commit(disk: FileDisk, shard: Shard, unreadable: UnreadableValues | None = None) -> None:
    outcome: SimpleQueue[Exception | None] = SimpleQueue()
    begun = shard.begin_commit()
    disk.store({NUMBER: unreadable.to_store(NUMBER, shard, begun) if unreadable else begun}, {}, outcome.put)
    assert outcome.get() is None
    shard.committed()


def version_of(path: Path) -> int:
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute("PRAGMA user_version").fetchone()[0]


def test_an_addition_and_a_read_cost_the_same_with_many_writers() -> None:
    def cost_with(writers: int) -> tuple[int, int]:
        shard = Shard("desk~1")
        add_former_writers(shard, writers)
        shard.begin_commit()
        shard.committed()
        events = []
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            shard.increment(COUNTER, 1)
            total = shard.total(COUNTER)
            (change,) = changes_of({NUMBER: shard.begin_commit()})
            shard.committed()
        finally:
            sys.setprofile(None)
        assert total == writers + 1
        return len(events), len(change.context) + sum(map(len, change.items.values()))

    assert cost_with(1000) == cost_with(40)


@pytest.mark.parametrize("change", ["addition", "deletion", "failed commit"])
def test_the_first_write_converts_an_unsplit_shard(tmp_path: Path, change: str) -> None:
    path = tmp_path / "state.sqlite"
    with opened(path) as disk:
        shard = Shard(disk.replica_id)
        shard.many_writers = sys.maxsize  # A file of version 1 stores any shard like this.
        add_former_writers(shard, 50)
        commit(disk, shard)
    assert version_of(path) == 1
    for start in range(3):
        with opened(path) as disk:
            assert state(disk.shards[NUMBER]) == state(shard)
            shard = disk.shards[NUMBER]
            if change == "deletion" and not start:
                shard.delete(COUNTER)
            else:
                shard.increment(COUNTER, 1)
            if change == "failed commit":
                shard.begin_commit()
                shard.failed()
            commit(disk, shard)
            shard.join((KeyDelta(COUNTER, (), (Dot(former_writer(start), 1), Dot("other~1", 9 + start))),))
            shard.join_context(CausalContext({f"silent-{start}~1": 3}))
            commit(disk, shard)
    with opened(path) as disk:
        assert state(disk.shards[NUMBER]) == state(shard)
        assert disk.shards[NUMBER].total(COUNTER) == (2 if change == "deletion" else 50)
    assert version_of(path) == 2


def test_splitting_a_shard_stores_no_unreadable_total(tmp_path: Path) -> None:
    unreadable = UnreadableValues(lambda key: key != COUNTER)
    unreadable.rights_changed({}, is_restricted=True)
    with opened(tmp_path / "state.sqlite") as disk:
        shard = Shard(disk.replica_id)
        for writers in (20, 50):
            add_former_writers(shard, writers)
            commit(disk, shard, unreadable)
    with opened(tmp_path / "state.sqlite") as disk:
        stored = disk.shards[NUMBER]
    assert stored.is_split
    assert not stored.items(COUNTER)
    assert stored.context == shard.context.without(shard.items(COUNTER))
