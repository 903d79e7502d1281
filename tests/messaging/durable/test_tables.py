"""What groups and work items keep in the journal's file. The rest of it is tested in ``test_tables_file.py``."""

import sqlite3
from contextlib import closing

import pytest

from zmesh.base.records import Pin
from zmesh.base.sqlite.journal import Journal, wait_for
from zmesh.messaging.durable.storage.members import MemberTable, StoredGroupMember
from zmesh.messaging.durable.storage.rows import PIN_HEADER, StoredSpan, pack_row, unpack_row
from zmesh.messaging.durable.tables import MESSAGES_FILE, OutboxTable


def message(number, **fields):
    return StoredSpan(9, 1, number, number, [7], 1, f"abc:9:1:{number:x}", 1000, 0, [b"x"], 1, **fields)


def change(path, statement, *values):
    with closing(sqlite3.connect(path)) as connection, connection:
        return connection.execute(statement, values).fetchall()


@pytest.mark.parametrize("group", ["", "jobs"])
@pytest.mark.parametrize("is_reassignable", [False, True])
def test_a_row_keeps_its_group_and_whether_its_sender_has_it_too(group, is_reassignable):
    found = unpack_row(*pack_row(1, message(1, from_node="a", group=group, is_reassignable=is_reassignable)))
    assert (found.from_node, found.group, found.is_reassignable) == ("a", group, is_reassignable)


@pytest.mark.parametrize("trace", [None, {"traceparent": "00-1"}])
@pytest.mark.parametrize("pin", [None, Pin(9, "drive", None), Pin(2**64 - 1, 'a "b"\0', "north/2")])
def test_a_row_keeps_its_pin_apart_from_its_trace(pin, trace):
    found = unpack_row(*pack_row(1, message(1, pin=pin, trace=trace)))
    assert (found.pin, found.trace) == (pin, trace)


def test_a_pin_is_stored_as_a_header():
    header = {PIN_HEADER: '[9,"drive","north"]'}
    assert pack_row(1, message(1, pin=Pin(9, "drive", "north"))) == pack_row(1, message(1, trace=header))


def test_a_header_that_only_looks_like_a_pin_leaves_its_row_readable():
    found = unpack_row(*pack_row(1, message(1, trace={PIN_HEADER: "["})))
    assert (found.pin, found.payloads) == (None, [b"x"])


def test_damaged_members_of_a_group_are_reported_once_and_the_others_stay(tmp_path):
    path, losses = tmp_path / "messages.sqlite", []
    members = [StoredGroupMember(9, 1000), StoredGroupMember(10, 2000, has_fixed_id=False)]
    with closing(Journal(path, MESSAGES_FILE)) as journal:
        for queue in ("", "workers"):
            MemberTable(journal).store("jobs", queue, members)
    change(path, "UPDATE meta SET value = x'90' WHERE name = ?", "members:jobs\0")
    for _ in range(2):
        with closing(Journal(path, MESSAGES_FILE, on_loss=losses.append)) as journal:
            assert MemberTable(journal).load_now() == {("jobs", "workers"): {9: members[0], 10: members[1]}}
    assert [loss.cause for loss in losses] == ["corrupt_members"]


@pytest.mark.parametrize("table", ["outbox_streams", "outbox_streams_copy"])
def test_of_two_sound_copies_of_a_last_number_the_higher_counts(tmp_path, table):
    path, rows = tmp_path / "messages.sqlite", []
    for number in (1, 2):
        with closing(Journal(path, MESSAGES_FILE)) as journal:
            wait_for(lambda done, number=number: OutboxTable(journal).append([message(number)], done))
        rows += change(path, "SELECT * FROM outbox_streams")
    change(path, f"INSERT OR REPLACE INTO {table} VALUES (?, ?, ?, ?)", *rows[0])  # noqa: S608  # a name of the schema's
    with closing(Journal(path, MESSAGES_FILE)) as journal:
        assert OutboxTable(journal).last_numbers == {(9, 1): 2}
