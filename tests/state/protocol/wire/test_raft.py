"""Messages of a Raft group: the vectors of its page, and what is refused."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.wire.ends import check_ends
from tests.support.wire.vectors import accepted, refused
from zmesh.base.limits import FRAME_BYTES
from zmesh.errors import ProtocolViolation
from zmesh.state.protocol.kv_codec import decode_raft, encode_raft, histories_in, with_histories
from zmesh.state.protocol.raft.log import Log
from zmesh.state.protocol.raft.messages import (
    Append,
    Appended,
    Configuration,
    EntryBatch,
    EntryKind,
    PieceStored,
    RaftMessage,
    RaftSettings,
    Rejected,
    Rest,
    SnapshotPiece,
    SnapshotPoint,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
)

NUMBERS = st.integers(0, (1 << 63) - 1)
GROUPS = st.binary(min_size=1, max_size=64)
NAMES = st.lists(st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", fullmatch=True), max_size=4).map(tuple)
CONFIGURATIONS = st.builds(Configuration, NAMES, NAMES, NAMES)
POINTS = st.builds(SnapshotPoint, NUMBERS, NUMBERS, NAMES, NAMES, NAMES)
RUNS = st.one_of(
    st.tuples(
        st.sampled_from((EntryKind.COMMAND, EntryKind.NO_OP)), st.lists(st.binary(max_size=9), min_size=1, max_size=3)
    ),
    st.tuples(
        st.just(EntryKind.CONFIGURATION), st.lists(CONFIGURATIONS.map(Configuration.to_bytes), min_size=1, max_size=2)
    ),
)


@st.composite
def appends(draw: st.DrawFn) -> Append:
    """Terms never fall."""
    runs = draw(st.lists(RUNS, max_size=3))
    before, *terms, term = sorted(draw(st.lists(NUMBERS, min_size=len(runs) + 2, max_size=len(runs) + 2)))
    found = tuple(EntryBatch(of, kind, payloads) for of, (kind, payloads) in zip(terms, runs, strict=True))
    return Append(draw(GROUPS), term, draw(NUMBERS), draw(NUMBERS), before, draw(NUMBERS), found)


MESSAGES = st.one_of(
    appends(),
    st.builds(Appended, GROUPS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Rejected, GROUPS, NUMBERS, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(VoteRequest, GROUPS, NUMBERS, NUMBERS, NUMBERS, st.booleans(), st.booleans()),
    st.builds(VoteAnswer, GROUPS, NUMBERS, st.booleans(), st.booleans()),
    st.builds(SnapshotPiece, GROUPS, NUMBERS, NUMBERS, POINTS, NUMBERS, st.booleans(), st.binary(max_size=99)),
    st.builds(PieceStored, GROUPS, NUMBERS, NUMBERS, NUMBERS, NUMBERS),
    st.builds(TimeoutNow, GROUPS, NUMBERS),
    st.builds(Rest, GROUPS, NUMBERS, NUMBERS, NUMBERS, st.just(0), NUMBERS, st.just(())),
)


VECTORS = accepted("09-raft", "message")
WRONG = refused("09-raft")


def test_the_page_has_vectors() -> None:
    assert len(VECTORS) == 11
    assert len(dict.fromkeys(type(decode_raft(data)) for data, _ in VECTORS.values())) == 9, "each message"
    assert len(WRONG) == 14


@pytest.mark.parametrize("name", VECTORS)
def test_a_vector_is_made_again_by_both_codecs(name: str) -> None:
    data, meaning = VECTORS[name]
    assert msgpack.unpackb(data) == meaning
    assert msgpack.packb(meaning) == data
    assert encode_raft(decode_raft(data)) == data


def test_histories_follow_a_message_that_reads_the_same_without_them() -> None:
    ((data, meaning),) = accepted("09-raft", "histories").values()
    message = decode_raft(data)
    assert histories_in(encode_raft(message), message) is None
    assert with_histories(encode_raft(message), histories_in(data, message)) == data
    with pytest.raises(ProtocolViolation):
        histories_in(msgpack.packb([*msgpack.unpackb(data)[:-1], dict.fromkeys(meaning[-1], ())]), message)


@given(MESSAGES)
def test_commands_and_answers_survive_encoding(message: RaftMessage) -> None:
    understood = decode_raft(encode_raft(message))
    assert (type(understood), understood) == (type(message), message)


@pytest.mark.parametrize("why", WRONG)
def test_what_must_be_refused_is(why: str) -> None:
    with pytest.raises(ProtocolViolation):
        decode_raft(WRONG[why][0])


@pytest.mark.parametrize("name", VECTORS)
def test_anything_less_is_refused_and_more_is_read(name: str) -> None:
    check_ends(decode_raft, *VECTORS[name])


@given(st.binary(max_size=200))
def test_any_bytes_are_read_or_refused(data: bytes) -> None:
    try:
        decode_raft(data)
    except ProtocolViolation as violation:
        assert violation.reason in ("malformed_raft", "malformed_configuration")  # noqa: PT017  # most bytes are none


@pytest.mark.parametrize("size", [0, 1, 31, 32, 100, 255, 256, 5000, 60_000])
def test_a_full_message_fits_into_a_frame(size: int) -> None:
    log = Log()
    log.append(1, EntryKind.COMMAND, [bytes(size)] * 5000)
    end = log.end_within(1, RaftSettings().append_bytes)
    full = encode_raft(Append(bytes(64), 1 << 62, 1 << 62, 1 << 62, 1 << 62, 1 << 62, log.batches(1, end)))
    assert len(full) <= FRAME_BYTES
    if size >= 100:
        assert len(full) > FRAME_BYTES - 2 * size - 8 * 1024, "and is nearly as large"
