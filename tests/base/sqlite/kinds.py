"""The three kinds of journal behind one face: numbers are stored, each with bytes of its own, and read again."""

from __future__ import annotations

from collections.abc import Iterable

from tests.base.sqlite.makers import Told, numbers_of, outgoing, payload_of
from zmesh.base.sqlite.files import Schema
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable
from zmesh.state.strong.tables import RAFT_FILE, RaftLog, StoredEntries, StoredHardState
from zmesh.state.weak.tables import SHARDS_FILE, ShardChange, Shards

USED_SHARDS = 3


class Messages:
    schema: Schema = MESSAGES_FILE

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.outbox = OutboxTable(journal)

    def put(self, numbers: Iterable[int], results: Told | None = None, size: int = 256) -> None:
        """Three at a time share a row."""
        some = list(numbers)
        together = [some[at : at + 3] for at in range(0, len(some), 3)]
        self.outbox.append([outgoing(each[0], each[-1], size=size) for each in together], results)

    def numbers(self) -> list[int]:
        return numbers_of(self.journal)


class WeakStore:
    schema: Schema = SHARDS_FILE

    def __init__(self, journal: Journal) -> None:
        self.shards = Shards(journal)

    def put(self, numbers: Iterable[int], results: Told | None = None, size: int = 256) -> None:
        """The context of a shard says how many items it has."""
        items: dict[int, dict[str, bytes | None]] = {}
        for number in numbers:
            items.setdefault(number % USED_SHARDS, {})[str(number)] = payload_of(number, size)
        self.shards.store(
            [ShardChange(shard, str(max(map(int, new))).encode(), new) for shard, new in items.items()], results
        )

    def numbers(self) -> list[int]:
        found = []
        for shard in range(USED_SHARDS):
            context, items = self.shards.load_now(shard)
            for key, blob in items.items():
                assert blob == payload_of(int(key), len(blob))
                assert int(key) % USED_SHARDS == shard
            assert int(context or 0) == max(map(int, items), default=0)
            found += map(int, items)
        return sorted(found)


class StrongStore:
    schema: Schema = RAFT_FILE

    def __init__(self, journal: Journal) -> None:
        self.log = RaftLog(journal)

    def put(self, numbers: Iterable[int], results: Told | None = None, size: int = 256) -> None:
        """The hard state has the last entry's number as the term, in the same transaction."""
        entries = [StoredEntries(number, number, 0, [payload_of(number, size)]) for number in numbers]
        self.log.write(entries, hard_state=StoredHardState(entries[-1].term, "a", 0, b"group", "b"), done=results)

    def numbers(self) -> list[int]:
        stored = self.log.load_now()
        for entry in stored.entries:
            assert entry.payloads == [payload_of(entry.term, len(entry.payloads[0]))]
        numbers = [entry.first for entry in stored.entries]
        assert (stored.hard_state.term if stored.hard_state else 0) == (numbers[-1] if numbers else 0)
        return numbers


Store = Messages | WeakStore | StrongStore
KINDS: dict[str, type[Store]] = {"messages": Messages, "weak": WeakStore, "strong": StrongStore}
