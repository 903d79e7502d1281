"""Which differences between two arguments make them different calls."""

import dataclasses
import datetime
import email.utils
import uuid
from collections import namedtuple

import pytest

from zmesh.functions.plain_values import MAX_TEXT_CHARS, WILDCARD, agree, stable_checksum

TIMES = (
    datetime.datetime(2026, 12, 30, 7, 0, 1, 0, datetime.UTC),
    datetime.datetime(2027, 5, 3, 19, 41, 7, 123, datetime.timezone(datetime.timedelta(hours=2))),
)
FORMATS = (
    *("%c", "%x %X", "%d.%m.%Y %H:%M", "%A, %B %d, %Y at %I:%M %p", "%d %b %Y", "%Y/%m/%d", "%Y%m%dT%H%M%SZ"),
    *("%Y%m%d_%H%M%S", "%H:%M", "%A"),
)
CLOCK_FORMATS = (
    *("%c", "%x %X", "%X", "%X.%f", "report_%Y-%m-%d_%H-%M-%S.md", "run %Y%m%d %H%M%S", "%Y%m%d%H%M%S%f"),
    *("Jetzt %d.%m.%Y %H.%M.%S", "%A, %B %d, %Y at %I:%M:%S %p", "%d/%b/%Y:%X %z", "%a %b %d %X UTC %Y", "%X %Y-%m-%d"),
)
Point = namedtuple("Point", ["x", "y"], defaults=[0])  # noqa: PYI024  # it needs no types


@dataclasses.dataclass
class Message:
    text: str
    sent: object = None


def random_id(time):
    return uuid.uuid5(uuid.NAMESPACE_URL, str(time))


def of_framework(module, **fields):
    base = dataclasses.make_dataclass("Base", fields)
    base.__module__ = module
    return type("Reply", (base,), {})(**fields)


def is_alike(*values):
    return len({stable_checksum(0, value) for value in values}) == 1


@pytest.mark.parametrize(
    "stamp",
    [
        *(lambda time, form=form: f"It is {time:{form}}. Be brief." for form in FORMATS),
        *(lambda time, form=form: f"{time:{form}}" for form in CLOCK_FORMATS),
        str,
        datetime.datetime.time,
        lambda time: f"context: {time.replace(tzinfo=None)!r}",
        lambda time: f"Plan the day {time.date()!r}",
        lambda time: f"今天是{time:%Y-%m-%d}。请简短地回答问题。",
        datetime.datetime.isoformat,
        datetime.datetime.timestamp,
        email.utils.format_datetime,
        lambda time: int(time.timestamp()) * 10**9,
        lambda time: f"The time is {int(time.timestamp())}",
        lambda time: {"created_at": int(time.timestamp()), "system_prompt": f"Today: {time:%x}"},
        lambda time: time.replace(year=2045).timestamp(),
        lambda time: f"at {int(time.replace(year=2045).timestamp()) * 1000}",
        lambda time: [{"first": Message("Hello", time)}, {time}, Point(time)],
        lambda time: f"You are in run-{random_id(time)}-0, and answer call_{random_id(time).hex}.",
        lambda time: {"request_id": f"r{time.minute}", "X-Trace-Id": random_id(time), "runId": random_id(time).int},
        lambda time: [{"role": "user", "content": f"{time:%x}", "id": f"m{time.minute}", "by": random_id(time)}],
        lambda time: [{"type": "function_call", "call_id": "c", "id": f"fc_{time.minute}"}],
        lambda time: [{"kind": "request", "parts": [], "timestamp": None, "conversation_id": random_id(time)}],
        lambda time: [of_framework("langchain_core.messages.base", content="Hi", id=str(random_id(time)))],
        lambda time: {"X-Amz-Signature": time.minute, "apiKey": time.minute},
        lambda time: f"{time} {'text ' * MAX_TEXT_CHARS}",
    ],
)
def test_timestamps_random_ids_and_credentials_do_not_count(stamp):
    assert is_alike(*map(stamp, TIMES))


@pytest.mark.parametrize(
    "values",
    [
        (17, 42),
        (10.5, 10.25),
        (59.9138688, 59.9138699),
        (10 / 3, 20 / 3),
        ("near 59.9138688", "near 59.9138699"),
        (2025550142, 2025550143),
        ("call 2025550142.", "call 2025550143."),
        (4111111111111111, 4111111111111112),
        ("order 17 at 07:00", "order 42 at 07:00"),
        ("ch_3MmlLrLkdIwHu7ix0snN0B15", "ch_3MmlLrLkdIwHu7ix0snN0B16"),
        ("507f1f77bcf86cd799439011", "507f1f77bcf86cd799439012"),
        tuple(map(random_id, TIMES)),
        tuple(str(random_id(time)) for time in TIMES),
        tuple(random_id(time).hex for time in TIMES),
        tuple({"role": "admin", "user": random_id(time)} for time in TIMES),
        tuple(of_framework("shop", content="Hi", id=random_id(time)) for time in TIMES),
        (1800000017, 1800000042),
        ("ORD-1800000017", "ORD-1800000042"),
        ({"tweet_id": 1800000000000000017}, {"tweet_id": 1800000000000000042}),
        ({"orderIds": ["20261201-000017"]}, {"orderIds": ["20261201-000042"]}),
        ({"request_id": 17}, {"request_id": 42}),
        ({"request_id": ["17"]}, {"request_id": ["42"]}),
        ({"pull_request_id": "a"}, {"pull_request_id": "b"}),
        ({"role": "user", "content": "a"}, {"role": "user", "content": "b"}),
        ("invoices/2026-11-01.csv", "invoices/2026-12-01.csv"),
        ("2027-01-05 09:00", "2027-01-05 14:30"),
        ("Monday, January 4, 2027 at 9:00 AM", "Monday, January 4, 2027 at 9:30 AM"),
        ("Meeting room 09:00", "Meeting room 14:30"),
        ("John 3:16", "John 11:35"),
        ("10.11.12", "10.11.13"),
        ("00:11:22:13:44:55", "00:11:22:13:44:56"),
        ("00:11:22:13:44:55", "01:11:22:13:44:55"),
        (datetime.time(9), datetime.time(14, 30)),
        (datetime.datetime(2027, 1, 5, 9), datetime.datetime(2027, 1, 5, 14, 30)),
        ("2027-01-05", "2027-01-06"),
        ("14:30", "15:30"),
        ("Monday", "Friday"),
        (datetime.date(2027, 1, 5), datetime.date(2027, 1, 6)),
        ({"page_token": "a"}, {"page_token": "b"}),
        ({"a": 1}, {"b": 1}),
        ([1, 2], [2, 1]),
        ({1}, {2}),
        (Message("a"), Message("b")),
        (b"a", b"b"),
    ],
    ids=str,
)
def test_other_values_count(values):
    assert not is_alike(*values)


def test_a_value_that_is_compared_as_prose_may_have_random_ids_and_floats():
    first, same, other = (
        stable_checksum(0, [order, uuid.uuid4(), seconds / 3], as_prose=True)
        for order, seconds in [(1.5, 1), (1.5, 2), (2.5, 2)]
    )
    assert first == same != other


def test_a_new_field_with_a_default_does_not_count():
    assert is_alike(Message("a"), dataclasses.make_dataclass("Message", ["text"])("a"))
    assert is_alike(Point(1), namedtuple("Point", "x")(1))  # noqa: PYI024  # as above


def test_a_value_that_cannot_be_serialized_agrees_with_any_other():
    assert stable_checksum(0, object()) == WILDCARD
    assert agree([5, WILDCARD], [5, 6])
    assert not agree([5, WILDCARD], [6, 6])
    assert not agree([5], [5, 6])


def test_the_stored_checksums_never_change():
    assert stable_checksum("order", [17, {"note": f"at {TIMES[0]}"}, Message("a"), {2.5}]) == 17544266702984520130
