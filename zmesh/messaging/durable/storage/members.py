"""The stored members of groups. A publisher keeps durable messages for them while they are offline."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final
from zlib import crc32

from msgspec import Struct, msgpack

from zmesh.base.sqlite.files import JournalLoss
from zmesh.base.sqlite.journal import Done
from zmesh.messaging.durable.storage.message_table import (
    MessageJournal,
)


class StoredGroupMember(Struct, array_like=True, frozen=True):
    """An agent's membership in a group."""

    agent_id: int
    # The agent was last present at this time, in ms since the epoch.
    seen_ms: int
    has_fixed_id: bool = True  # The program chose the agent's id, so the id is the same after a restart.


# A row's name begins with one of these prefixes.
_MEMBERS: Final = "members:"
_GROUPS: Final = "group:"
_SEPARATOR: Final = "\0"  # A row's name has this between the group and the queue.
_members_decoder: Final = msgpack.Decoder(list[StoredGroupMember])


class MemberTable:
    """Stores who gets this node's durable publications, in the journal's key-value table ``meta``.

    There are two kinds of row:

    - ``members:<group><NUL><queue>`` lists the known members of a group, or of one of its queues.
    - ``group:<pattern><NUL><queue>`` holds one record of the mesh's directory of durable queue groups.

    The methods that load rows block. They report and delete any damaged row.
    """

    def __init__(self, journal: MessageJournal) -> None:
        self._journal = journal

    def load_now(self) -> dict[tuple[str, str], dict[int, StoredGroupMember]]:
        """Load all members. The key is a group or pattern, and the name of its queue, which may be empty."""
        rows = self._journal.run(partial(self._load, _MEMBERS))
        members = {}
        for key, value in rows.items():
            members[key] = {member.agent_id: member for member in _members_decoder.decode(value)}
        return members

    def load_groups_now(self) -> list[bytes]:
        """Load the encoded records of the directory."""
        return list(self._journal.run(partial(self._load, _GROUPS)).values())

    def _load(self, prefix: str, connection: sqlite3.Connection) -> dict[tuple[str, str], bytes]:
        found = {}
        query = "SELECT name, value, checksum FROM meta WHERE name GLOB ?"
        # The connection returns text columns, such as ``name``, as bytes.
        for name, value, checksum in connection.execute(query, (f"{prefix}*",)).fetchall():
            if isinstance(value, bytes) and crc32(name + value) == checksum:
                group, queue = name.decode().removeprefix(prefix).split(_SEPARATOR, 1)
                found[group, queue] = value
            else:
                # The name was read as bytes, so it needs the cast.
                connection.execute("DELETE FROM meta WHERE name = CAST(? AS TEXT)", (name,))
                detail = f"the stored subscriber list of {name!r} was corrupt, and will be fetched again"
                self._journal.report_loss(JournalLoss("corrupt_members", detail))
        return found

    def store_groups(self, groups: Mapping[tuple[str, str], bytes | None], done: Done[None]) -> None:
        """Replace records of the directory. None deletes one."""
        self._journal.submit(partial(self._write, _GROUPS, groups), done)

    def store(self, group: str, queue: str, members: Iterable[StoredGroupMember]) -> None:
        """Replace the stored members of a group and queue."""
        self._journal.submit(partial(self._write, _MEMBERS, {(group, queue): msgpack.encode(list(members))}))

    def _write(self, prefix: str, rows: Mapping[tuple[str, str], bytes | None], connection: sqlite3.Connection) -> None:
        for key, value in rows.items():
            name = prefix + _SEPARATOR.join(key)
            if value is None:
                connection.execute("DELETE FROM meta WHERE name = ?", (name,))
            else:
                row = name, value, crc32(name.encode() + value)
                connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?)", row)


def read_groups(connection: sqlite3.Connection) -> tuple[bytes, ...]:
    """Read the undamaged records of the directory, without changing the file."""
    rows = connection.execute("SELECT name, value, checksum FROM meta WHERE name GLOB ?", (f"{_GROUPS}*",))
    return tuple(
        value for name, value, checksum in rows if isinstance(value, bytes) and crc32(name + value) == checksum
    )
