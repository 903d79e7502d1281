"""The rules for recovering the Raft store from one replica, after most voters are lost (docs/spec/12, "Recovery").

A recovery creates a new Raft group, because the lost voters may return, and must not disturb it. The new group's id
names the original group and the time of the recovery. So any node can tell that it *supersedes* the groups before it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from zmesh.errors import UsageError
from zmesh.state.protocol.kv_codec import decode_command
from zmesh.state.protocol.kv_store import KeyValueStore, StoreSnapshot
from zmesh.state.protocol.raft.messages import EntryKind

# A group that was founded, or restored from a backup, has an id of this size. A recovery appends its time.
ORIGIN_BYTES: Final = 16
TIME_BYTES: Final = 8
# A recovery leaps over this many revisions and lease numbers. The old group cannot have issued so many more than the
# surviving replica knows of.
LEAP: Final = 1 << 32


def is_recovered(group_id: bytes) -> bool:
    return len(group_id) == ORIGIN_BYTES + TIME_BYTES


def recovered_at_ms(group_id: bytes) -> int:
    """When a recovery created this group; 0 for any other group."""
    return int.from_bytes(group_id[ORIGIN_BYTES:]) if is_recovered(group_id) else 0


def recovered_id(group_id: bytes, now_ms: int) -> bytes:
    """The id of the group that supersedes this one. Its time is always later, even if the clock was set back."""
    return origin_of(group_id) + max(now_ms, recovered_at_ms(group_id) + 1).to_bytes(TIME_BYTES)


def supersedes(group_id: bytes, other: bytes) -> bool:
    """Whether the first group is a later recovery of the same store."""
    return origin_of(group_id) == origin_of(other) and recovered_at_ms(group_id) > recovered_at_ms(other)


def origin_of(group_id: bytes) -> bytes:
    """The id of the store's first group, which all its recoveries share."""
    # Raft allows shorter ids. Padding them keeps the time of a recovery at a fixed offset.
    return group_id.ljust(ORIGIN_BYTES, b"\0")[:ORIGIN_BYTES]


def check_one_store(replicas: Iterable[tuple[str, bytes]]) -> None:
    """Refuse to choose between unrelated stores. Each replica is given as its node and its group id."""
    nodes_by_store: dict[bytes, list[str]] = {}
    for node_id, group_id in replicas:
        nodes_by_store.setdefault(origin_of(group_id), []).append(node_id)
    if len(nodes_by_store) > 1:
        places = "; ".join(sorted(f"one on {', '.join(sorted(nodes))}" for nodes in nodes_by_store.values()))
        raise UsageError(
            f"found replicas of different Raft stores ({places}). This can happen after 'zmesh state restore "
            "--strong'. Decide which store to keep, stop the nodes of the others, and try again"
        )


def replay(store: KeyValueStore, first: int, batches: Iterable[tuple[int, int, list[bytes]]], applied: int) -> None:
    """Apply a log that begins at the index ``first`` to a store that has the entries up to ``applied``.

    That includes entries that are not known to be committed, since their writers may have got an acknowledgement.
    Each batch is (term, kind, payloads), with one payload for each entry.
    """
    for _, kind, payloads in batches:
        for index, payload in enumerate(payloads, first):
            if kind == EntryKind.COMMAND and index > applied:
                store.apply(index, decode_command(payload))
        first += len(payloads)


def with_counters_advanced(snapshot: StoreSnapshot, now_ms: int) -> StoreSnapshot:
    """Return the snapshot with its revision and lease counter raised, so that no fencing token is issued twice.

    Both grow by ``LEAP``, and at least to the current time in microseconds. The time covers the case that an earlier
    recovery or restore has already raised the counters, and this copy has not seen that.
    """
    floor = now_ms * 1000
    revision = max(snapshot.revision + LEAP, floor)
    return replace(snapshot, revision=revision, last_lease=max(snapshot.last_lease + LEAP, floor))
