"""Commands, answers and snapshots of the Raft store: the vectors of its page, and the limits."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.state.protocol.kv_store.test_against_reference import COMMANDS, LOGS
from tests.support.wire.ends import check_ends
from tests.support.wire.vectors import accepted, refused
from zmesh.errors import MessageTooLarge, ProtocolViolation, UsageError
from zmesh.state.protocol.kv_codec import (
    COMMAND_BYTES,
    decode_command,
    decode_piece,
    decode_request,
    decode_result,
    encode_command,
    encode_piece,
    encode_result,
)
from zmesh.state.protocol.kv_store import (
    ANSWER_BYTES,
    KEY_CHARACTERS,
    MAX_OPERATIONS,
    VALUE_BYTES,
    Command,
    ExpireLeases,
    Get,
    GrantLease,
    KeyValueStore,
    Put,
    Range,
    SessionCommand,
    Txn,
)

CODECS: dict[str, tuple[Any, Any]] = {
    "txn": (decode_command, encode_command),
    "grant": (decode_command, encode_command),
    "in_session": (decode_command, encode_command),
    "expire": (decode_command, encode_command),
    "done": (decode_result, encode_result),
    "refused": (decode_result, encode_result),
    "piece": (decode_piece, encode_piece),
}
MIB = 1024 * 1024


VECTORS = accepted("11-strong-store")
WRONG = refused("11-strong-store")


def test_the_page_has_its_vectors() -> None:
    assert list(VECTORS) == list(CODECS)
    assert len(WRONG) == 15


@pytest.mark.parametrize("name", VECTORS)
def test_a_vector_is_made_again_by_both_codecs(name: str) -> None:
    data, meaning = VECTORS[name]
    decode, encode = CODECS[name]
    assert msgpack.unpackb(data) == meaning
    assert msgpack.packb(meaning) == data
    assert encode(decode(data)) == data


@pytest.mark.parametrize("name", VECTORS)
def test_anything_less_is_refused_and_more_is_read(name: str) -> None:
    check_ends(CODECS[name][0], *VECTORS[name])


@pytest.mark.parametrize("why", WRONG)
def test_what_must_be_refused_is(why: str) -> None:
    with pytest.raises(ProtocolViolation, match="malformed_strong"):
        decode_command(WRONG[why][0])


def test_only_the_leader_says_that_a_lease_has_expired() -> None:
    assert decode_request(encode_command(GrantLease(5))) == GrantLease(5)
    with pytest.raises(ProtocolViolation, match="only the Raft leader"):
        decode_request(encode_command(ExpireLeases((1,))))


@given(COMMANDS)
def test_every_command_comes_back(command: Command) -> None:
    assert repr(decode_command(encode_command(command))) == repr(command)


@given(LOGS)
def test_every_answer_and_every_snapshot_comes_back(log: list[Command]) -> None:
    store = KeyValueStore()
    for index, command in enumerate(log, 1):
        result = store.apply(index, command)
        assert repr(decode_result(encode_result(result))) == repr(result)
    for piece in store.freeze().pieces():
        assert repr(decode_piece(encode_piece(piece))) == repr(piece)


@given(st.binary(max_size=200))
def test_no_bytes_raise_anything_else(data: bytes) -> None:
    for decode in (decode_command, decode_result, decode_piece):
        try:
            decode(data)
        except ProtocolViolation as violation:
            assert violation.reason == "malformed_strong"  # noqa: PT017  # most bytes are none, and some are


@pytest.mark.parametrize(
    ("wrong", "error", "text"),
    [
        (Txn((), (Get(""),)), UsageError, "must not be empty"),
        (Txn((), (Get("é" * (KEY_CHARACTERS + 1)),)), UsageError, "513 characters"),
        (Txn((), (Get("\udc80"),)), UsageError, "UTF-8"),
        (Txn((), (Put("k", bytes(VALUE_BYTES + 1)),)), MessageTooLarge, "524289 bytes"),
        (Txn((), (Put("k", bytes(VALUE_BYTES)), Put("l", bytes(VALUE_BYTES)))), MessageTooLarge, "split it"),
        (Txn((), (Get("k"),) * (MAX_OPERATIONS + 1)), UsageError, "129 operations"),
        (SessionCommand(1, 1, 1, GrantLease(0)), UsageError, "a lease TTL must be"),
    ],
)
def test_a_command_over_a_limit_raises_an_error(wrong: Command, error: type[UsageError], text: str) -> None:
    with pytest.raises(error, match=text):
        encode_command(wrong)


def test_a_command_beyond_its_limit_is_not_even_read() -> None:
    with pytest.raises(ProtocolViolation, match="limit"):
        decode_command(bytes(COMMAND_BYTES + 1))


def test_the_largest_answer_and_piece_are_below_a_mebibyte() -> None:
    """What may be kept for a session is the largest entry of a snapshot: it comes after as much as fits before it."""
    store = KeyValueStore()
    store.apply(1, GrantLease(1))
    store.apply(
        2, SessionCommand(1, 1, 1, Txn((), (Put("a" * KEY_CHARACTERS, bytes(VALUE_BYTES)),) + (Put("b", b""),) * 127))
    )
    store.apply(3, Txn((), tuple(Put(f"{n:0512}", b"\1" * 900) for n in range(100))))
    result = store.apply(4, SessionCommand(1, 2, 1, Txn((), (Range(""),) * 128)))
    assert ANSWER_BYTES * 0.9 < len(encode_result(result)) < MIB
    assert max(len(encode_piece(piece)) for piece in store.freeze().pieces()) < MIB
