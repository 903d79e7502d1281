"""Tables of options, and receivers that report which of them have arrived. The ``test_option_hops.py`` files use them.

Add a new option to its table, and each hop that accepts the option is tested with it.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

import zmesh
from zmesh import Encoding, MessagePriority, MessageType
from zmesh.functions.context import PlainCall

HOUR_MS = 3_600_000
START_AT = datetime(2100, 1, 1, tzinfo=UTC)
# No value is a default.
MESSAGE_OPTIONS = {
    "priority": MessagePriority.HIGH,
    "ttl_ms": HOUR_MS,
    "message_type": MessageType.QUERY,
    "encoding": Encoding.JSON,
    "key": "kitchen",
    "durable": True,
}
CALL_OPTIONS = {"priority": MessagePriority.HIGH, "timeout_s": 3600.0}
JOB_OPTIONS = {"priority": MessagePriority.HIGH, "delay_s": 3600.0, "start_at": START_AT, "time_limit_s": 1800.0}
# The options of one set cannot be combined with those of the other. A durable message has no key. Its ``ttl`` is 0 when
# it arrives, because the journals enforce the expiry.
ALTERNATIVES = ({"durable", "start_at"}, {"key", "ttl_ms", "delay_s"})


def cases(table, names=None):
    """Each option alone, because any of them may select another path, and then as many as can be combined."""
    options = {name: table[name] for name in (table if names is None else names.split())}
    found = [{name: value} for name, value in options.items()]
    for omitted in ALTERNATIVES:
        together = {name: value for name, value in options.items() if name not in omitted}
        if together and together not in found:
            found.append(together)
    return found


def assert_arrived(given, found, how=""):
    """``found`` comes from one of the functions below."""
    assert {name: found[name] for name in given} == given, f"{how}: {given} has arrived as {found}"


def message_options(message):
    return {
        "priority": message.priority,
        "ttl_ms": round(message.ttl / HOUR_MS) * HOUR_MS,  # A hop may deduct the time that has passed.
        "message_type": message.message_type,
        "encoding": message.encoding,
        "key": message.key,
        "durable": message.is_durable,
    }


def job_options(status):
    return {
        "priority": status.priority,
        "delay_s": round((status.start_ms - status.created_ms) / 1000, -1),
        "start_at": datetime.fromtimestamp(status.start_ms / 1000, UTC),
        "time_limit_s": status.time_limit_s,
    }


_requests = []


@pytest.fixture
def noting_requests(monkeypatch):
    """The probes need this, because a ``Context`` does not tell the priority of its call."""
    initialize = PlainCall.__init__

    def note(call, message, *arguments, **options):
        _requests.append(message)
        initialize(call, message, *arguments, **options)

    monkeypatch.setattr(PlainCall, "__init__", note)
    yield
    _requests.clear()


async def _call_options(context, silent_s):
    found = {"priority": int(_requests[-1].priority), "timeout_s": round((context.remaining_s or 0) / 600) * 600}
    await context.progress(0.5, "half")
    await asyncio.sleep(silent_s)
    return found


@zmesh.function
async def probe(context: zmesh.Context, silent_s: float = 0.0) -> dict[str, int]:
    return await _call_options(context, silent_s)


@zmesh.function
async def stream_probe(context: zmesh.Context, silent_s: float = 0.0) -> AsyncIterator[dict[str, int]]:
    yield await _call_options(context, silent_s)


@zmesh.actor
@dataclass
class Probe:
    @zmesh.function
    async def write(self, context: zmesh.Context, silent_s: float = 0.0) -> dict[str, int]:
        return await _call_options(context, silent_s)

    @zmesh.function(read_only=True)
    async def read(self, context: zmesh.Context, silent_s: float = 0.0) -> dict[str, int]:
        return await _call_options(context, silent_s)

    @zmesh.function
    async def stream(self, context: zmesh.Context, silent_s: float = 0.0) -> AsyncIterator[dict[str, int]]:
        yield await _call_options(context, silent_s)

    @zmesh.function(read_only=True)
    async def owner(self, context: zmesh.Context) -> str:
        return context.network.node_id


@zmesh.function(durable=True)
async def job_probe(context: zmesh.Context) -> None:
    await context.sleep(3600)
