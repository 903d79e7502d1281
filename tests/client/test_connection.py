"""``Connection`` and ``TimeLimits``: what becomes of each request when its node is silent, closes or dies."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from math import inf

import pytest

import zmesh
from zmesh.base.version import PROTOCOL_VERSION
from zmesh.client.attachment import Attachment, PendingRequest
from zmesh.client.connection import Connection, MustResend, OpenCall, TimeLimits
from zmesh.node.clients.messages import (
    ClientCredit,
    ClientHello,
    NodeReply,
    Op,
    Options,
    ReplyKind,
    Request,
    frame,
)

pytestmark = pytest.mark.computes
IDEMPOTENT = Options(idempotent=True)
MIB = 1024 * 1024


@pytest.fixture
def connection() -> Iterator[Connection]:
    with socket.socket(socket.AF_UNIX) as unconnected:
        yield Connection(unconnected, ClientHello(PROTOCOL_VERSION, 30.0, 100))


def begin(connection: Connection, request: Request, *items: bytes) -> OpenCall:
    call, _ = connection.begin(request, TimeLimits.of(request, 30.0), None)
    for item in items:
        connection.receive(frame(NodeReply(ReplyKind.ITEM, call.id, item)))
    return call


@pytest.mark.parametrize(
    ("request_", "total_s", "silence_s"),
    [
        (Request(Op.CALL), 30, 30),
        (Request(Op.CALL, options=Options(timeout_s=5.0)), 5, 5),
        (Request(Op.CALL, options=Options(idle_timeout_s=2.0)), inf, 2),
        (Request(Op.CALL, options=Options(timeout_s=5.0, idle_timeout_s=2.0)), 5, 2),
        (Request(Op.MAP, options=Options(timeout_s=5.0)), inf, 5),
        (Request(Op.MAP, is_stream=True), inf, inf),
        (Request(Op.ALL, options=Options(timeout_s=5.0), is_stream=True), inf, 5),
        (Request(Op.STREAM), inf, inf),
        (Request(Op.STREAM, options=Options(timeout_s=5.0, idle_timeout_s=2.0)), 5, 2),
        (Request(Op.DESCRIBE, options=Options(timeout_s=5.0), is_stream=True), inf, 5),
        (Request(Op.JOB_STATUS, options=Options(timeout_s=5.0)), inf, 30),
        (Request(Op.JOB_RESULT, arguments={"timeout_s": None}), inf, inf),
        (Request(Op.JOB_RESULT, arguments={"timeout_s": 0.0}), 10, inf),
        (Request(Op.JOB_RESULT, arguments={"timeout_s": 50.0}), 50, inf),
        (Request(Op.JOB_WATCH), inf, inf),
    ],
)
def test_time_limits_of_each_operation(request_, total_s, silence_s):
    assert TimeLimits.of(request_, 30.0)[1:] == (total_s, silence_s)


@pytest.mark.parametrize(("options", "limit_s"), [(Options(timeout_s=5.0), 6), (Options(idle_timeout_s=5.0), 7)])
def test_a_call_expires_shortly_after_its_timeout_and_retires_its_connection(connection, options, limit_s):
    call = begin(connection, Request(Op.CALL, "share", options=options))
    connection.expire(call.limits.began + limit_s - 0.1)
    assert (call.is_done, connection.is_usable) == (False, True)
    connection.expire(call.sent_at + limit_s + 0.1)
    assert not connection.is_usable
    with pytest.raises(zmesh.RequestTimeout, match="share timed out after 5 s"):
        call.result()


@pytest.mark.parametrize(
    ("request_", "items", "outcome"),
    [
        (Request(Op.CALL), (), zmesh.PeerLost),
        (Request(Op.CALL, options=IDEMPOTENT), (), MustResend),
        (Request(Op.STREAM, options=IDEMPOTENT), (), MustResend),
        (Request(Op.STREAM, options=IDEMPOTENT), (b"1",), zmesh.PeerLost),
        (Request(Op.SPAWN, options=IDEMPOTENT), (), zmesh.PeerLost),
        (Request(Op.SPAWN, job_id="first"), (), MustResend),
        (Request(Op.JOBS_SPAWN, job_id="first"), (), MustResend),
        (Request(Op.JOB_ANSWER, job_id="first"), (), zmesh.PeerLost),
        (Request(Op.JOB_WATCH, job_id="first"), (b"1",), MustResend),
    ],
)
def test_a_lost_request_is_resent_only_if_it_may_run_twice(connection, request_, items, outcome):
    call = begin(connection, request_, *items)
    connection.lose()
    with pytest.raises(outcome):
        call.result()


@pytest.mark.parametrize(
    ("op", "items", "outcome"),
    [(Op.STREAM, (), MustResend), (Op.STREAM, (b"1",), zmesh.PeerLost), (Op.JOB_WATCH, (b"1",), MustResend)],
)
def test_a_closing_node_cannot_restart_a_stream_that_has_had_items(connection, op, items, outcome):
    call = begin(connection, Request(op), *items)
    connection.receive(frame(NodeReply(ReplyKind.RESEND, call.id)))
    with pytest.raises(outcome):
        call.result()


def test_a_request_that_keeps_ending_its_nodes_is_given_up():
    pending = PendingRequest(Request(Op.CALL, "share"), Attachment(zmesh.NetworkConfig()))
    with pytest.raises(zmesh.PeerLost, match=r"share: .* on every attempt"):  # noqa: PT012  # a stall resets the count
        for _ in range(100):
            pending.begin_attempt(is_attached=True)


def test_a_reader_gives_credit_for_half_of_the_window_in_items_or_bytes(connection):
    small = begin(connection, Request(Op.STREAM, options=Options(ahead=4)), *[b"abc"] * 4)
    assert [small.take_item()[1] for _ in range(4)] == [b"", frame(ClientCredit(small.id, 2, 6))] * 2
    large = begin(connection, Request(Op.STREAM), *[bytes(MIB // 4)] * 4)
    assert [large.take_item()[1] for _ in range(4)] == [b"", frame(ClientCredit(large.id, 2, MIB // 2))] * 2


def test_a_payload_may_have_max_message_bytes(connection):
    begin(connection, Request(Op.CALL, payload=bytes(100)))
    with pytest.raises(zmesh.MessageTooLarge):
        begin(connection, Request(Op.CALL, payload=bytes(101)))
