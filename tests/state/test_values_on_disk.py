"""Large values in a replica's file: written once, found again, converted from earlier formats, and deleted."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

import zmesh
from tests.security.makers import small_disk
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.base.sqlite.journal import Journal
from zmesh.state.protocol.kv_codec import decode_result, encode_piece
from zmesh.state.protocol.kv_store import (
    Compare,
    CompareTarget,
    Delete,
    Get,
    GrantLease,
    KeyValueStore,
    Put,
    Relation,
    SessionCommand,
    Txn,
)
from zmesh.state.protocol.raft.log import Log
from zmesh.state.protocol.raft.messages import Configuration, EntryKind, SnapshotPoint, StorePiece
from zmesh.state.strong.disk import ReplicaFile
from zmesh.state.value_references import SnapshotPacker, ValueIndex, ValueReference
from zmesh.testing import inspect_node

LARGE = b"m" * 4097


@asynccontextmanager
async def opened(path):
    call = asyncio.get_running_loop().call_soon_threadsafe
    with closing(ReplicaFile(path, "a", call, lambda *_: None, lambda _: None)) as file:
        yield file


def apply(store, *operations, compares=()):
    return store.apply(store.applied + 1, Txn(compares, operations))


def point_of(store):
    return SnapshotPoint(store.applied, 1, *Configuration(("a",)))


async def save(file):
    contents = file.contents
    await contents.save(file, point_of(contents.store), contents.store.freeze())
    await contents.delete_unused()


async def read(file, key):
    (data,) = await file.contents.encode([file.contents.store.read((Get(key),))])
    return decode_result(data).answers[0].items[0].value


def on_disk(file):
    return [item.key for item in file.contents.store.freeze().items if isinstance(item.value, ValueReference)]


def sql(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        return [row[0] for row in connection.execute(statement)]


def value_numbers(path):
    return sql(path, "SELECT row - (1 << 32) FROM pieces WHERE row > 1 << 32")


@pytest.mark.parametrize(("size", "keys", "pieces"), [(512 * 1024, 17, [8, 8, 1]), (4096, 130, [1, 1, 1])])
def test_one_transaction_has_4_mib_of_large_values_or_one_piece_of_small_ones(size, keys, pieces):
    store = KeyValueStore()
    apply(store, *(Put(str(key), bytes(size)) for key in range(keys)))
    assert [len(batch) for batch, _ in SnapshotPacker(ValueIndex({}, bytes)).batches(store.freeze())] == pieces


@in_loop
async def test_a_value_above_4_kib_is_written_once_and_raises_the_version(tmp_path):
    path = tmp_path / "file"
    for key, value, version, numbers in [("a", LARGE[1:], 1, []), ("b", LARGE, 2, [1]), ("c", LARGE, 2, [1, 2])]:
        async with opened(path) as file:
            apply(file.contents.store, Put(key, value))
            await save(file)
            await save(file)
            assert len(on_disk(file)) == len(numbers)
        async with opened(path) as file:
            assert await read(file, key) == value
            assert file.contents.store.used_bytes == 4097 + 4098 * len(numbers)
        assert (sql(path, "PRAGMA user_version"), value_numbers(path)) == ([version], numbers)


@in_loop
async def test_a_value_on_disk_compares_like_one_in_memory(tmp_path):
    async with opened(tmp_path / "file") as file:
        stores = file.contents.store, KeyValueStore()
        for store in stores:
            apply(store, Put("key", LARGE))
        await save(file)
        for relation in Relation:
            for operand in (b"", LARGE, LARGE[1:] + b"a", LARGE[1:] + b"z", LARGE + b"m"):
                compares = (Compare("key", CompareTarget.VALUE, relation, operand),)
                assert apply(stores[0], compares=compares) == apply(stores[1], compares=compares)


@in_loop
async def test_writes_during_a_snapshot_are_kept_and_so_are_the_values_of_the_snapshot(tmp_path):
    async with opened(tmp_path / "file") as file:
        store = file.contents.store
        apply(store, Put("changed", LARGE), Put("deleted", LARGE))
        saving = file.contents.save(file, point_of(store), store.freeze())
        apply(store, Put("changed", b"new"), Delete("deleted"))
        await saving
        await file.contents.delete_unused()
        assert (len(store), await read(file, "changed")) == (1, b"new")
    async with opened(tmp_path / "file") as file:
        apply(file.contents.store, Delete("deleted"))
        await file.contents.delete_unused()
    assert value_numbers(tmp_path / "file") == [1, 2]


@in_loop
async def test_the_answer_of_a_session_keeps_a_deleted_value_until_it_is_confirmed(tmp_path):
    take = SessionCommand(1, 1, 1, Txn((), (Put("key", LARGE), Get("key"), Delete("key"))))
    async with opened(tmp_path / "file") as file:
        file.contents.store.apply(1, GrantLease(1000))
        answer = file.contents.store.apply(2, take)
        await save(file)
        assert isinstance(file.contents.store.apply(3, take).answers[1].items[0].value, ValueReference)
    async with opened(tmp_path / "file") as file:
        (data,) = await file.contents.encode([file.contents.store.apply(3, take)])
        assert decode_result(data) == answer
        file.contents.store.apply(4, SessionCommand(1, 2, 2, Txn((), ())))
        await save(file)
    assert value_numbers(tmp_path / "file") == []


@in_loop
async def test_an_earlier_format_opens_on_a_full_disk_and_is_converted_when_there_is_room(tmp_path):
    store = KeyValueStore()
    apply(store, *(Put(key, key.encode() * 300_000) for key in "abc"))
    with small_disk(tmp_path) as fill:
        await asyncio.to_thread(subprocess.run, ["mount", "-o", "remount,size=12m", tmp_path], check=True)
        async with opened(tmp_path / "file") as file:
            await file.store_snapshot(point_of(store), [([encode_piece(each)], {}) for each in store.freeze().pieces()])
        (tmp_path / "file-reserve").write_bytes(bytes(200_000))
        ballast = fill()
        for is_full in (True, False, False):
            async with opened(tmp_path / "file") as file:
                assert (on_disk(file) == ["a", "b", "c"]) != is_full
                assert [await read(file, key) for key in "abc"] == [key.encode() * 300_000 for key in "abc"]
            ballast.unlink(missing_ok=True)
        assert value_numbers(tmp_path / "file") == [1, 2, 3]


@pytest.mark.parametrize("damage", ["DELETE FROM pieces", "UPDATE pieces SET data = zeroblob(4097)"])
@in_loop
async def test_a_missing_or_changed_value_marks_the_file_as_damaged(tmp_path, damage):
    async with opened(tmp_path / "file") as file:
        apply(file.contents.store, Put("key", LARGE))
        await save(file)
    sql(tmp_path / "file", f"{damage} WHERE row > 1 << 32")
    async with opened(tmp_path / "file") as file:
        assert "large value 1 of the Raft snapshot" in file.damage


@pytest.mark.slow
@in_loop
async def test_a_replica_that_reads_a_damaged_value_stops(tmp_path):
    async with Mesh(tmp_path) as mesh:
        node = await mesh.node("a")
        await node.state.strong("key").put(LARGE)
        await node.state.strong_snapshot(timeout_s=PATIENCE_S)
        journal = Journal.open_at(tmp_path / "default/nodes/a/strong.sqlite")
        journal.run(lambda connection: connection.execute("UPDATE pieces SET checksum = 0 WHERE row > 1 << 32").close())
        with pytest.raises(zmesh.NetworkError):
            await node.state.strong("key", timeout_s=1).get()
        await until(lambda: inspect_node(node).incidents_of("strong_damaged"), "the damage is reported")


@pytest.mark.slow
@pytest.mark.parametrize("is_encrypted", [False, True])
@in_loop
async def test_a_backup_has_the_large_values_that_were_not_deleted(tmp_path, is_encrypted):
    path = tmp_path / "home/default/nodes/a/strong.sqlite"
    async with Mesh(tmp_path / "home") as mesh:
        node = await mesh.node("a")
        await node.state.strong("early").put(LARGE)
        await node.state.strong("deleted").put(b"secret" * 1000)
        await node.state.strong_snapshot(timeout_s=PATIENCE_S)
        await node.state.strong("deleted").delete()
        await node.state.strong("late").put(2 * LARGE)
        await node.leave_network()
        if is_encrypted:
            command = [Path(sys.executable).with_name("zmesh"), "encrypt", "--home", tmp_path / "home"]
            await asyncio.to_thread(subprocess.run, command, check=True)
        assert zmesh.back_up_strong_state(path, tmp_path / "copy") == []
        assert b"secret" not in (tmp_path / "copy").read_bytes()
        zmesh.restore_strong_state(tmp_path / "copy", path, "a")
        assert (LARGE[:100] in path.read_bytes()) != is_encrypted
        node = await mesh.node("a")
        assert await node.state.strong_items() == {"early": LARGE, "late": 2 * LARGE}


@in_loop
async def test_a_spill_moves_the_values_and_only_the_applied_entries_to_the_disk(tmp_path):
    log = Log(5, 1)
    payloads = [LARGE, b"small", LARGE + b"applied", LARGE + b"pending"]
    log.append(1, EntryKind.COMMAND, payloads)
    async with opened(tmp_path / "file") as file:
        apply(file.contents.store, Put("key", LARGE))
        await file.contents.spill(log, 8)
        entries = [log.payload(index) for index in range(6, 10)]
        assert [isinstance(entry, ValueReference) for entry in entries] == [True, False, True, False]
        assert list(map(bytes, entries)) == payloads
        assert (on_disk(file), await read(file, "key")) == (["key"], LARGE)
    assert value_numbers(tmp_path / "file") == [1, 2, 3]


@in_loop
async def test_a_snapshot_of_the_leader_replaces_the_store_and_an_unfinished_snapshot(tmp_path):
    leader = KeyValueStore()
    async with opened(tmp_path / "file") as file:
        apply(file.contents.store, Put("own", LARGE))
        apply(leader, *(Put(key, bytes(512 * 1024)) for key in "abcd"))
        file.contents.receive(StorePiece(0, point_of(leader), 0, encode_piece(next(leader.freeze().pieces()))))
        apply(leader, Delete("a"))
        for piece in leader.freeze().pieces():
            file.contents.receive(StorePiece(0, point_of(leader), piece.number, encode_piece(piece)))
            await save(file)
        assert on_disk(file) == ["own"]
        file.contents.restore()
        assert on_disk(file) == ["b", "c", "d"]


@in_loop
async def test_a_damaged_piece_is_reported_by_its_number(tmp_path):
    async with opened(tmp_path / "file") as file:
        apply(file.contents.store, *(Put(str(key), bytes(512 * 1024)) for key in range(10)))
        await save(file)
    sql(tmp_path / "file", "DELETE FROM pieces WHERE row = (1 << 24) + 9")
    async with opened(tmp_path / "file") as file:
        assert "chunk 9 of the Raft snapshot" in file.damage
