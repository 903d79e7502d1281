"""The bookmarks in a trustee's journal."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from tests.support.real_meshes import in_loop
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.bookmarks.table import BookmarkTable
from zmesh.messaging.durable.tables import MESSAGES_FILE
from zmesh.messaging.protocol.durable.codec import Bookmark


def bookmark(to_agent, ended=5, node_id="web"):
    return Bookmark(bytes(16), to_agent, 1, node_id, 9, ended, [2])


def opened(path):
    return closing(Journal(path, MESSAGES_FILE, call=asyncio.get_running_loop().call_soon_threadsafe))


@in_loop
async def test_furthest_bookmark_stays_and_a_tie_goes_to_the_later_one(tmp_path):
    with opened(tmp_path / "messages.sqlite") as journal:
        table = BookmarkTable(journal)
        await table.store([bookmark(7), bookmark(7, 5, "second"), bookmark(7, 4, "third")])
        assert await table.find(bookmark(7)) == bookmark(7, 5, "second")


@in_loop
async def test_oldest_bookmarks_make_room_across_restarts(tmp_path):
    for to_agent in (3, 2, 1):
        with opened(tmp_path / "messages.sqlite") as journal:
            table = BookmarkTable(journal, max_bytes=80)
            await table.store([bookmark(to_agent)])
            found = [await table.find(bookmark(each)) for each in (1, 2, 3)]
    assert found == [bookmark(1), bookmark(2), None]


@in_loop
async def test_bookmark_has_its_stored_format_and_is_ignored_when_damaged(tmp_path):
    path = tmp_path / "messages.sqlite"
    name = f"bookmark:{'00' * 16}:7:1"
    with opened(path) as journal:
        await BookmarkTable(journal).store([bookmark(7)])
    with closing(sqlite3.connect(path)) as connection, connection:
        (value,) = connection.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchone()
        assert value.hex() == f"000000000000000198c410{'00' * 16}0701a37765620905910200"
        connection.execute("UPDATE meta SET value = ? WHERE name = ?", (value[:-1] + b"\3", name))
    with opened(path) as journal:
        assert await BookmarkTable(journal).find(bookmark(7)) is None


@pytest.mark.parametrize("difference", [-1, 1])
@in_loop
async def test_bookmark_with_a_wrong_checksum_is_ignored(tmp_path, difference):
    path = tmp_path / "messages.sqlite"
    with opened(path) as journal:
        await BookmarkTable(journal).store([bookmark(7)])
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE meta SET checksum = checksum + ? WHERE name GLOB 'bookmark:*'", (difference,))
    with opened(path) as journal:
        assert await BookmarkTable(journal).find(bookmark(7)) is None
