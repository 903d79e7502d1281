"""The stored records of jobs, and the size of the backlog that their counters give."""

import msgspec
import pytest
from msgspec.structs import replace

import zmesh
from zmesh import JobState
from zmesh.functions.jobs.backlog import JobBacklog
from zmesh.functions.jobs.records import (
    EndedJob,
    JobKeys,
    JobRecord,
    declined,
    describe_declined,
    encode_registration,
    is_same_claim,
    read_record,
    size_class_of,
    stall_reason_of,
    without_worker_fields,
    write_record,
)
from zmesh.functions.jobs.status import checked_id
from zmesh.state.protocol.kv_store import Delete, KeyValue, Put

UID = "0" * 32
KEYS = JobKeys("f")
NEW = JobRecord(uid=UID, size_class=10)
CLAIMED = replace(NEW, state=JobState.RUNNING, worker="a 1 1", starts=1)
ASKING = replace(CLAIMED, state=JobState.ASKING, question="Why?", question_id="q", is_suspended=True, wakes_ms=5)


def test_a_new_record_stores_only_its_uid_and_its_size_class():
    stored = write_record(NEW)
    assert (stored[:1], msgspec.msgpack.decode(stored[1:])) == (b"q", {"token": UID, "weight": 10})
    fields = msgspec.structs.asdict(read_record(stored))
    assert {name for name, value in fields.items() if value} == {"uid", "size_class", "state", "priority"}


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"q\xc1",
        b"r" + write_record(NEW)[1:],
        b"a" + write_record(NEW)[1:],
        b"b" + msgspec.msgpack.encode({"token": UID, "weight": 10, "state": "blocked"}),
        *(b"q" + msgspec.msgpack.encode({"token": UID, "weight": weight}) for weight in (9, 21)),
    ],
)
def test_a_malformed_record_is_ignored(value):
    assert read_record(value) is None


@pytest.mark.parametrize(
    ("record", "tag"),
    [
        (NEW, b"q"),
        (replace(NEW, format=6), b"q"),
        (replace(NEW, state=JobState.CANCELLED), b"c"),
        (declined(CLAIMED, "why", is_blocked=True), b"q"),
    ],
)
def test_both_keys_of_a_job_begin_with_the_letter_of_its_state(record, tag):
    put_open, put_status = KEYS.open_writes("id", record)
    assert (put_open.value[:1], put_status.value[:1]) == (tag, tag)
    assert read_record(put_open.value) == read_record(put_status.value) == record


@pytest.mark.parametrize(
    ("record", "tag"),
    [
        (replace(NEW, format=5), b"Q"),
        (replace(NEW, format=6), b"6"),
        (replace(ASKING, format=5), b"A"),
        (replace(ASKING, format=6), b"6"),
        (replace(NEW, state=JobState.CANCELLED), b"C"),
    ],
)
def test_a_stored_open_key_may_begin_with_a_capital_or_a_six(record, tag):
    assert read_record(tag + write_record(record)[1:]) == record


def test_a_declined_job_keeps_its_question_unless_it_is_blocked():
    asking = replace(ASKING, declined_by=("b 1 1",))
    released = replace(NEW, starts=1, obstacle="x" * 4096, declined_by=("b 1 1", "a 1 1"))
    assert declined(asking, "x" * 5000, is_blocked=True) == replace(released, is_blocked=True)
    waiting = replace(released, state=JobState.ASKING, question="Why?", question_id="q")
    assert declined(asking, "x" * 5000, is_blocked=False) == waiting
    assert without_worker_fields(replace(ASKING, is_blocked=True)) == replace(NEW, state=JobState.ASKING, starts=1)


@pytest.mark.parametrize(
    "change", [{"worker": "b"}, {"wakes_ms": 1}, {"obstacle": ""}, {"declined_by": ()}, {"state": JobState.CANCELLED}]
)
def test_a_job_is_no_longer_declined_once_it_has_moved_on(change):
    record = declined(CLAIMED, "why", is_blocked=False)
    assert (record.is_declined, replace(record, **change).is_declined) == (True, False)


def test_the_description_of_declined_jobs_counts_them():
    record = declined(CLAIMED, "why", is_blocked=True)
    assert describe_declined("id", record, 1) == "job 'id' is blocked: why"
    assert describe_declined("id", record, 2) == "job 'id' (one of 2 jobs that cannot continue) is blocked: why"


@pytest.mark.parametrize("change", [{"worker": "b"}, {"starts": 0}, {"starts": 2}, {"uid": "1" * 32}])
def test_a_claim_is_that_of_one_worker_on_one_start_of_one_job(change):
    assert is_same_claim(CLAIMED, replace(ASKING, format=5))
    assert not is_same_claim(CLAIMED, replace(CLAIMED, **change))


@pytest.mark.parametrize("state", [JobState.DONE, JobState.FAILED])
def test_an_ended_job_is_listed_with_its_size_its_kind_and_its_parent(state):
    record = replace(NEW, state=state, changed_ms=7, parent="g/id", parent_uid="1" * 32)
    value = write_record(record)
    ended = EndedJob("id", 1024 + 100 + len(value), True, state is JobState.DONE, f"~job/g/data/{'1' * 32}/arguments")
    assert KEYS.end_writes("id", record, 100, has_data=True) == (
        Put("~job/f/count/out/10", b""),
        Delete("~job/f/live/job/id"),
        Put("~job/f/status/id", value),
        Put(f"~job/f/ended/000000000000007 {UID}", msgspec.msgpack.encode(ended)),
    )


def test_the_key_of_a_worker_has_its_format_and_its_stall():
    assert encode_registration("why") == b"\x0fwhy"
    assert [stall_reason_of(value) for value in (b"", b"\x05", b"\x0fwhy")] == ["", "", "why"]


def test_sizes_are_rounded_up_to_a_power_of_two():
    assert [size_class_of(size) for size in (0, 1024, 1025, 2048, 2049)] == [10, 10, 11, 11, 12]


@pytest.mark.parametrize("job_id", ["", "x" * 201, "a/b", "a\n", 7])
def test_an_id_has_1_to_200_printable_characters_without_a_slash(job_id):
    assert (checked_id("x"), checked_id("x" * 200)) == ("x", "x" * 200)
    with pytest.raises(zmesh.UsageError):
        checked_id(job_id)


def test_a_status_and_the_counts_are_zero_by_default_and_frozen():
    for value, given in (zmesh.JobStatus(), "state"), (zmesh.JobCounts(function="f"), "function"):
        assert [name for name, field in msgspec.structs.asdict(value).items() if field and name != "priority"] == [
            given
        ]
        with pytest.raises(AttributeError):
            value.function = "g"


def counters(*counts):
    return [KeyValue(KEYS.count(way, size_class), b"", 1, 1, version, 0) for way, size_class, version in counts]


def test_a_spawner_grants_itself_a_sixteenth_of_the_free_bytes():
    backlog = JobBacklog("f", KEYS, 4 << 20)
    assert (backlog.has_grants, backlog.has_room(10).operand) == (False, 0)
    backlog.grant(10, counters(("in", 10, 30), ("out", 10, 20), ("in", 20, 1)))
    assert backlog.free_bytes == (3 << 20) - 10 * 1024
    assert (backlog.has_grants, backlog.has_room(10).operand) == (True, 30 + (3 * 1024 - 10) // 16)
    backlog.grant(20, counters(("in", 20, 3)))
    assert backlog.has_room(20).operand == 4
    for unfinished in 4, 5:
        with pytest.raises(zmesh.BacklogFull, match=f"{unfinished} unfinished jobs"):
            backlog.grant(10, counters(("in", 20, unfinished)))


def test_the_backlog_is_half_full_from_exactly_half():
    backlog = JobBacklog("f", KEYS, 100 * 1024)
    for jobs, is_half_full in (49, False), (50, True), (51, True):
        backlog.update(counters(("in", 10, jobs)))
        assert backlog.is_half_full is is_half_full
