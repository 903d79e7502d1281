"""Taking JSON apart without decoding it."""

import tracemalloc

import msgspec
import pytest

from zmesh.gateway.raw_json import MAX_DECODED_BYTES, compact, decoded, items_of, pick_fields, split_object, validated

pytestmark = pytest.mark.computes


def padded(size):
    """An array of exactly this size."""
    return validated(b"[" + b" " * (size - 2) + b"]")


def test_values_keep_their_digits():
    fields = pick_fields(validated(b'\xef\xbb\xbf {"a": [ 12345678901234567.89, 1e999 ], "b": 1}'), ["a", "c"])
    assert {name: compact(value) for name, value in fields.items()} == {"a": b"[12345678901234567.89,1e999]"}


def test_only_an_object_has_fields():
    assert pick_fields(validated(b'["a"]'), ["a"]) == {}


@pytest.mark.parametrize("text", [b'{"a": "\xff"}', b'{"a": ', b"[" * 2_000_000 + b"]" * 2_000_000], ids=len)
def test_invalid_json_is_refused(text):
    with pytest.raises(msgspec.DecodeError):
        validated(text)


def test_a_lone_surrogate_is_refused():
    with pytest.raises(msgspec.DecodeError, match="column 3: this escape is half of a character"):
        validated(rb'"a\ud83d"')


def test_a_structure_is_decoded_up_to_the_limit_and_a_string_at_any_size():
    assert decoded(padded(MAX_DECODED_BYTES)) == []
    with pytest.raises(msgspec.DecodeError, match="1,048,577 bytes, but the limit here is 1,048,576"):
        decoded(padded(MAX_DECODED_BYTES + 1))
    assert len(decoded(validated(b'"%b"' % (b"x" * MAX_DECODED_BYTES)))) == MAX_DECODED_BYTES


def test_only_a_small_object_has_unexpected_members():
    large = validated(b'{"a": %b, "b": 1}' % bytes(padded(MAX_DECODED_BYTES)))
    assert list(split_object(validated(b'{"a": 0, "b": 1}'), ["a"])) == ["a", "b"]
    assert list(split_object(large, ["a"], forbid_unknown=False)) == ["a"]
    with pytest.raises(msgspec.DecodeError, match="unknown field `b`"):
        split_object(large, ["a"])


def test_the_items_beyond_the_limit_take_no_memory():
    array = validated(b"[" + b"7," * 500_000 + b"8]")
    tracemalloc.start()
    try:
        assert [bytes(item) for item in items_of(array, 2)] == [b"7", b"7"]
        assert tracemalloc.get_traced_memory()[1] < len(array)
    finally:
        tracemalloc.stop()
