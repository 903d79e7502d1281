"""Shared state as an operator sees it, in ``zmesh state`` and the dashboard: one row for each value.

Stored bytes have no label, so they are shown as ``zmesh listen`` shows unlabelled messages.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from itertools import batched
from typing import Any, Final

from msgspec import Struct

from zmesh.base.model import DistributedState, Encoding
from zmesh.errors import MinorityPartition, Refused
from zmesh.frontend.json_input import for_json
from zmesh.frontend.state import STRONG, UNAVAILABLE, VERSIONED, ClientState
from zmesh.frontend.summaries import summarize_stored, summarize_text
from zmesh.node.state_codec import readable_value
from zmesh.serialization.encoding import PACKED_MARK
from zmesh.state.api.basis import REVISION

# The kind of a CRDT whose value is a Yjs update.
DOCUMENT: Final = "document"
# This many keys are read at a time, so that those in the Raft store share their round trips.
CONCURRENT_READS: Final = 100


class StateRow(Struct, frozen=True):
    """One value of a key. ``value`` has the stored bytes, or the contents of a CRDT."""

    key: str
    kind: str
    value: Any
    # CRDTs have no version.
    version: int | None = None
    # For example, "agent 7 on desk". The Raft store records only the agent, if the writer has named one.
    writer: str = ""
    # The number of other values that were written concurrently.
    conflicts: int = 0

    @property
    def readable(self) -> Any:
        """The value with JSON in place of whatever a typed key has packed."""
        return readable_value(self.value)


def json_text(contents: Any) -> str:
    """Return the contents of a CRDT as JSON, with all digits of its integers."""
    return json.dumps(for_json(readable_value(contents)), ensure_ascii=False)


def summarize_value(kind: str, value: Any) -> str:
    """Return a value of the shared state as one abbreviated line."""
    if kind == UNAVAILABLE:
        return str(value)
    if not isinstance(value, bytes):
        return summarize_text(json_text(value).encode())
    if kind == DOCUMENT:
        return f"<Yjs update of {len(value):,} bytes>"
    encoding = Encoding.PACKED if value.startswith(PACKED_MARK) else Encoding.BYTES
    return summarize_stored(value, encoding)


async def read_rows(state: ClientState, keys: Sequence[str], *, is_strong: bool) -> list[StateRow]:
    """Return the rows of these keys. A key that has been deleted, or that the caller may no longer read, has none."""
    rows: list[StateRow] = []
    for batch in batched(keys, CONCURRENT_READS, strict=False):
        for found in await asyncio.gather(*(_rows_of(state, key, is_strong=is_strong) for key in batch)):
            rows += found
    return [row for row in rows if state.may_read(row.key)]


async def _rows_of(state: ClientState, key: str, *, is_strong: bool) -> list[StateRow]:
    try:
        if not is_strong:
            return await _weak_rows(state, key)
        stored = await state.stored_strong(key)
        return [] if stored is None else [_row_of_bytes(STRONG, [stored], [])]
    except Refused:
        return []
    except MinorityPartition as error:
        # One key whose value is cut off must not hide the others.
        return [StateRow(key, UNAVAILABLE, str(error))]


async def _weak_rows(state: ClientState, key: str) -> list[StateRow]:
    contents, siblings = await state.stored(key)
    writers = state.writers(key)
    rows = [
        StateRow(key, kind, value, writer=", ".join(writers.get(kind, ())))
        for kind, value in contents.items()
        if kind != VERSIONED
    ]
    if siblings:
        rows.append(_row_of_bytes(VERSIONED, siblings, writers.get(VERSIONED, [])))
    return rows


def _row_of_bytes(kind: str, siblings: Sequence[DistributedState], nodes: Sequence[str]) -> StateRow:
    """Describe the latest of a key's concurrent values. ``nodes`` has their writers in the weak store, latest last."""
    latest = siblings[-1]
    writer = []
    if latest.agent_id:
        writer.append(f"agent {latest.agent_id}")
    if nodes and REVISION not in latest.vector_clock:
        writer.append(nodes[-1])
    return StateRow(latest.state_id, kind, latest.data, latest.version, " on ".join(writer), len(siblings) - 1)
