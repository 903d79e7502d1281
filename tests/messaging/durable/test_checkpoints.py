"""The checkpoints in a witness's journal."""

import asyncio
import sqlite3
from contextlib import closing

from tests.support.real_meshes import in_loop
from zmesh.base.sqlite.journal import Journal
from zmesh.messaging.durable.checkpoints.table import CheckpointTable
from zmesh.messaging.durable.tables import MESSAGES_FILE
from zmesh.messaging.protocol.frames import Checkpoint


def checkpoint(to_agent, ended=5, node_id="web"):
    return Checkpoint(bytes(16), to_agent, 1, node_id, 9, ended, [2])


def opened(path):
    return closing(Journal(path, MESSAGES_FILE, call=asyncio.get_running_loop().call_soon_threadsafe))


@in_loop
async def test_furthest_checkpoint_stays_and_a_tie_goes_to_the_later_one(tmp_path):
    with opened(tmp_path / "messages.sqlite") as journal:
        table = CheckpointTable(journal)
        await table.store([checkpoint(7), checkpoint(7, 5, "second"), checkpoint(7, 4, "third")])
        assert await table.find(checkpoint(7)) == checkpoint(7, 5, "second")


@in_loop
async def test_oldest_checkpoints_make_room_across_restarts(tmp_path):
    for to_agent in (3, 2, 1):
        with opened(tmp_path / "messages.sqlite") as journal:
            table = CheckpointTable(journal, max_bytes=80)
            await table.store([checkpoint(to_agent)])
            found = [await table.find(checkpoint(each)) for each in (1, 2, 3)]
    assert found == [checkpoint(1), checkpoint(2), None]


@in_loop
async def test_checkpoint_has_its_stored_format_and_is_ignored_when_damaged(tmp_path):
    path = tmp_path / "messages.sqlite"
    name = f"checkpoint:{'00' * 16}:7:1"
    with opened(path) as journal:
        await CheckpointTable(journal).store([checkpoint(7)])
    with closing(sqlite3.connect(path)) as connection, connection:
        (value,) = connection.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchone()
        assert value.hex() == f"000000000000000197c410{'00' * 16}0701a377656209059102"
        connection.execute("UPDATE meta SET value = ? WHERE name = ?", (value[:-1] + b"\3", name))
    with opened(path) as journal:
        assert await CheckpointTable(journal).find(checkpoint(7)) is None
