"""Records that come late: a ttl counts while they waited for a connection, and an answer has none."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from zmesh.messaging.links.inbound_session import InboundSession
from zmesh.messaging.protocol.frames import Kind, ReceivedFrame, RecordGroup


@pytest.mark.parametrize(
    ("kind", "comes"), [(Kind.MESSAGE, False), (Kind.REQUEST, False), (Kind.REPLY, True), (Kind.FAILURE, True)]
)
def test_an_answer_that_was_held_up_is_delivered_whatever_the_load_it_tells_of(kind: Kind, comes: bool) -> None:
    delivered: list[Kind] = []

    def deliver(_outbox: object, run: RecordGroup, *_: object) -> int:
        delivered.append(run.kind)
        return 0

    losses = SimpleNamespace(record=lambda *_, **__: None)
    runtime = SimpleNamespace(window_bytes=1 << 20, max_message_bytes=1 << 20, clock=lambda: 0.0, losses=losses)
    table: Any = SimpleNamespace(runtime=runtime, dispatcher=SimpleNamespace(deliver=deliver))
    outbox: Any = SimpleNamespace(origin=SimpleNamespace(id_prefix=""))
    late = RecordGroup(kind, 9, 7, 3, 1, 2, [b""], [5] if kind >= Kind.REPLY else None)
    frame = ReceivedFrame(1, 1, 1, 1, 1, 0, 0, 0, [RecordGroup(Kind.MESSAGE, 9, 7, 1, 1, 0, [b""]), late])
    frame.age_ms = 50
    assert InboundSession(1, table, "a").receive_records(0.0, frame, 100, None, outbox)
    assert delivered == [Kind.MESSAGE, *([kind] if comes else [])]
