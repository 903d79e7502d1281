"""``zmesh state``, which reads, writes and watches the shared state.

The commands find a key at any consistency level, except that those of ``state.strong()`` need ``--strong``. A value has
a *kind*, such as "versioned" for plain bytes, the type of a CRDT, or "strong". One key can hold values of several
kinds. Concurrent writes to a versioned value are all kept, as its *siblings*.

Each command yields its output as ``Report(event, lines, fields)``: the lines are for people, and the name of the event
and the fields are for ``--json``.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from typing import Any

from zmesh.base.model import DistributedState, clean, payload_fields
from zmesh.errors import UsageError
from zmesh.frontend.json_input import for_json
from zmesh.frontend.state import VERSIONED, ClientState
from zmesh.frontend.state_edits import check_counter, checked_replacement
from zmesh.frontend.state_rows import StateRow, json_text, read_rows, summarize_value
from zmesh.frontend.summaries import packed_reading
from zmesh.tools.framework.console import NoSuchKey, Report
from zmesh.tools.framework.context import CommandContext, table_reports
from zmesh.tools.framework.options import SWITCH, Argument, Reports, network_command, parse_as, seconds, whole_number


def _value_fields(key: str, kind: str, value: Any) -> dict[str, object]:
    """A value in a form for JSON; null if the key has no value."""
    shown = payload_fields(value) if isinstance(value, bytes) else {"value": for_json(value)}
    return {"key": key, "kind": kind, **shown}


def _value_text(kind: str, value: Any) -> str:
    return clean(summarize_value(kind, value))


KEY = Argument("key", "the key", "KEY")
PREFIX = Argument("prefix", "only keys with this prefix", "PREFIX", options={"nargs": "?", "default": ""})
STRONG = Argument(
    "--strong", "write a strong key, or find a key of state.strong()", options=SWITCH | {"dest": "is_strong"}
)


def _state_of(context: CommandContext) -> ClientState:
    return ClientState(context.rights, context.timeout_s)


@network_command(
    "state get", "print the value of a key; raw bytes are written to a pipe or file unchanged", KEY, STRONG
)
async def get(context: CommandContext, key: str, is_strong: bool) -> Reports:
    state = _state_of(context)
    found: dict[str, Any] = {}
    if is_strong:
        item = await state.get_strong(key)
        if item is not None:
            found["strong"], _revision = item
    else:
        found = await state.contents(key)
    if not found and not is_strong:
        raise NoSuchKey(f"the key {key!r} does not exist (use --strong for a key of state.strong())")
    if not found:
        # The setting ``strong`` has the address of an etcd cluster, if one replaces the Raft store.
        store = "the Raft store" if context.network.config.strong is None else "the etcd store"
        raise NoSuchKey(f"the key {key!r} does not exist (looked in {store})")
    if not is_strong and "versioned" in found:
        # This call raises ``Refused`` if the value is encrypted for other nodes only.
        await state.siblings(key)
    for kind, value in found.items():
        fields = _value_fields(key, kind, value)
        if not isinstance(value, bytes):
            yield Report("value", [json_text(value)], fields)
            continue
        packed = packed_reading(value)
        notes = [] if packed is None else [f"(as packed: {packed})"]
        yield Report("value", [_value_text(kind, value)], fields, data=value, data_notes=notes)


@network_command(
    "state put",
    "set a key to a value",
    KEY,
    # The framework passes an argument named "text" to the function as bytes, in ``payload``.
    Argument("text", "the value; - reads it from standard input", "VALUE", str),
    Argument("--ttl", "expire the key after this time", "SECONDS", seconds),
    STRONG,
)
async def put(context: CommandContext, key: str, payload: bytes, ttl: float | None, is_strong: bool) -> Reports:
    state = _state_of(context)
    payload = await checked_replacement(state, key, payload, is_strong=is_strong)
    # In both stores, the version is reported as 0 if the user may write the key, but not read it.
    if is_strong:
        revision = (await state.put_strong(key, payload, ttl_s=ttl)).version
        line = f"written, as revision {revision}" if revision else "written"
        yield Report("written", [line], {"key": key, "revision": revision})
        return
    written = await state.replace(key, payload, ttl_s=ttl)
    replaced = [_value_text(VERSIONED, value) for value in written.replaced]
    lines = [f"written, as version {written.version}" if written.version else "written"]
    # The user may not have known that the key had several values.
    if len(replaced) > 1:
        lines.append(f"replaced {len(replaced)} concurrent values: {', '.join(replaced)}")
    fields = {"key": key, "version": written.version, "replicas": written.replicas, "replaced": replaced}
    yield Report("written", lines, fields)


@network_command("state delete", "remove a key", KEY, STRONG)
async def delete(context: CommandContext, key: str, is_strong: bool) -> Reports:
    state = _state_of(context)
    remove = state.delete_strong if is_strong else state.delete
    existed = await remove(key)
    line = "deleted" if existed else "the key did not exist"
    yield Report("deleted", [line], {"key": key, "was_there": existed})


@network_command("state list", "list keys with their kinds, versions, writers and values", PREFIX, STRONG)
async def list_keys(context: CommandContext, prefix: str, is_strong: bool) -> Reports:
    state = _state_of(context)
    rows = await read_rows(state, await state.keys(prefix, is_strong=is_strong), is_strong=is_strong)
    for report in table_reports("value", rows, _row_cells, _row_fields):
        yield report


def _row_cells(row: StateRow) -> list[str]:
    version = "-" if row.version is None else f"version {row.version}"
    if row.conflicts:
        version += f" ({row.conflicts + 1} concurrent values)"
    writer = f"by {row.writer}" if row.writer else "-"
    return [row.key, row.kind, version, writer, _value_text(row.kind, row.value)]


def _row_fields(row: StateRow) -> dict[str, object]:
    about = {"version": row.version, "writer": row.writer or None, "conflicts": row.conflicts}
    return _value_fields(row.key, row.kind, row.readable) | about


@network_command(
    "state watch",
    "print all keys, and then each change, until interrupted",
    PREFIX,
    Argument("--count", "stop after N lines", "N", whole_number),
    STRONG,
    is_endless=True,
)
async def watch(context: CommandContext, prefix: str, count: int | None, is_strong: bool) -> Reports:
    """Print the present values, then each change, until ``count`` lines are printed."""
    if is_strong and not prefix:
        raise UsageError("with --strong, specify the key to watch: 'zmesh state watch KEY --strong'")
    shown = 0
    changes = _strong_changes(context, prefix) if is_strong else _changes(context, prefix)
    async with contextlib.aclosing(changes):
        async for key, kind, value in changes:
            line = f"{key}  {_value_text(kind, value)}" if kind else f"{key}  (removed)"
            yield Report("changed", [line], _value_fields(key, kind, value), timed=True)
            shown += 1
            if shown == count:
                return


async def _changes(context: CommandContext, prefix: str) -> AsyncGenerator[tuple[str, str, Any]]:
    """Yield key, kind and value. The kind is empty for a key that has no value any more."""
    async with contextlib.aclosing(_state_of(context).watch(prefix)) as changes:
        async for key, contents in changes:
            if not contents:
                yield key, "", None
            for kind, value in contents.items():
                yield key, kind, value


async def _strong_changes(context: CommandContext, key: str) -> AsyncGenerator[tuple[str, str, Any]]:
    async with contextlib.aclosing(_state_of(context).watch_strong(key)) as values:
        async for value in values:
            kind = "" if value is None else "strong"
            yield key, kind, value


@network_command(
    "state siblings",
    "list the conflicting values (siblings) that concurrent writes have left in a key, oldest first",
    KEY,
)
async def siblings(context: CommandContext, key: str) -> Reports:
    found = await _state_of(context).siblings(key)
    if not found:
        raise NoSuchKey(
            f"the key {key!r} does not exist, or does not hold a plain (versioned) value ('zmesh state list' lists "
            "all keys)"
        )
    for report in table_reports("sibling", found, _sibling_row, _sibling_fields):
        yield report


def _sibling_row(state: DistributedState) -> list[str]:
    return [f"version {state.version}", f"by agent {state.agent_id}", _value_text(VERSIONED, state.data)]


def _sibling_fields(state: DistributedState) -> dict[str, object]:
    about = {"key": state.state_id, "version": state.version, "vector_clock": state.vector_clock}
    return {**about, "agent_id": state.agent_id, **payload_fields(state.data)}


@network_command(
    "state counter",
    "print the value of a counter",
    KEY,
    Argument(
        "--add",
        "add this integer to the counter before printing it",
        "N",
        parse_as(int, "a whole number"),
        {"default": 0},
    ),
)
async def counter(context: CommandContext, key: str, add: int) -> Reports:
    state = _state_of(context)
    if add:
        await check_counter(state, key)
        value = await state.add(key, add)
    else:
        value = await state.count(key)
    line = "the amount was added; this node is not allowed to read the total" if value is None else str(value)
    yield Report("counter", [line], {"key": key, "value": value})
