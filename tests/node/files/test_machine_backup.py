"""The backup of a whole machine, and what its restore refuses, repairs and reports."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

import zmesh
from tests.base.sqlite.makers import opened, outgoing, settle
from tests.security.real.test_revoked import incidents, machines, sees
from tests.support.real_meshes import PATIENCE_S, config, in_loop, node_of, until
from tests.tools.programs import run_here
from zmesh.base.model import now_ms
from zmesh.errors import InvitationError, JournalError, KeystoreError, UsageError
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.messaging.durable.tables import OutboxTable
from zmesh.node.control.handshake.enrolment import enrol
from zmesh.node.files.backup import back_up_machine
from zmesh.node.files.restore import restore_machine
from zmesh.security.backup_file import BackupEntry, BackupHeader, BackupReader, BackupWriter
from zmesh.security.crypto.keys import NodeKeys
from zmesh.security.keystore import Keystore
from zmesh.security.tokens import Tokens


def back_up(home: Path, file: Path) -> Path:
    back_up_machine(home, "default", file, PATIENCE_S)
    return file


def founded(home: Path, *, is_encrypted: bool = False) -> Keystore:
    """A stopped machine with the node ``desk``, which has a message to send."""
    keystore = Keystore(home, "default")
    keystore.found(now_ms())
    claim = keystore.claim("desk", client=False, now_ms=now_ms())
    with opened(claim.journal) as journal:
        OutboxTable(journal).append([outgoing(1)])
    claim.release()
    if is_encrypted:
        keystore.encrypt()
    return keystore


def files_below(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


def test_a_backup_has_unknown_files_too_and_nothing_transient_and_all_is_private(tmp_path):
    founded(tmp_path / "old")
    (tmp_path / "old/default/later").mkdir()
    (tmp_path / "old/default/later/new kind").write_bytes(b"of a later version")
    file = back_up(tmp_path / "old", tmp_path / "b")
    with file.open("rb") as source:
        stored = {entry.path: b"".join(pieces) for entry, pieces in BackupReader(source, file).files(None)}
    left_out = {Path(each).name for each in files_below(tmp_path / "old/default") - set(stored)}
    assert all(name.endswith(("lock", "reserve")) for name in left_out)
    restore_machine(file, tmp_path / "new", None, None)
    assert (tmp_path / "new/default/later/new kind").read_bytes() == b"of a later version"
    assert not [path for path in (file, *(tmp_path / "new").rglob("*")) if path.stat().st_mode & 0o077]
    assert {path.name for path in tmp_path.iterdir()} == {"old", "new", "b"}


def test_a_backup_may_have_any_name_but_that_of_a_pipe(tmp_path):
    founded(tmp_path / "old")
    name = str(tmp_path / os.fsdecode(b"caf\xe9 1"))
    assert run_here("zmesh", "backup", name, "--json", home=tmp_path / "old").returncode == 0
    assert b"cannot be a pipe" in run_here("zmesh", "backup", "-", home=tmp_path / "old").stderr


def test_a_damaged_or_cut_backup_is_refused_and_nothing_is_made(tmp_path):
    founded(tmp_path / "old")
    data = back_up(tmp_path / "old", tmp_path / "b").read_bytes()
    places = (0, 13, 40, len(data) // 2, len(data) - 40, len(data) - 1)
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in places]
    for wrong in (*flipped, *(data[:at] for at in places), data + b"\n"):
        (tmp_path / "wrong").write_bytes(wrong)
        with pytest.raises(JournalError, match="corrupt"):
            restore_machine(tmp_path / "wrong", tmp_path / "new", None, None)
        assert not (tmp_path / "new").exists()
    (tmp_path / "wrong").write_bytes(data.replace(b"backup 1", b"backup 2", 1))
    with pytest.raises(JournalError, match="format 2, from a newer version of zmesh"):
        restore_machine(tmp_path / "wrong", tmp_path / "new", None, None)


def test_no_path_in_a_backup_leaves_the_home(tmp_path):
    header = BackupHeader(mesh="default", mesh_id="", machine="desk", made_ms=0, software="")
    paths = ("../../out", str(tmp_path / "out"), "nodes/../../../out")
    for written, path in (*((header, path) for path in paths), (replace(header, mesh=".."), "out")):
        with (tmp_path / "b").open("wb") as file:
            writer = BackupWriter(file, written, None)
            writer.add(BackupEntry(path, 1, 0), io.BytesIO(b"x"))
            writer.end()
        with pytest.raises((JournalError, UsageError), match=r"outside the home|choose a name"):
            restore_machine(tmp_path / "b", tmp_path / "new", None, None)
        assert [path.name for path in tmp_path.iterdir()] == ["b"]


def test_neither_command_replaces_anything(tmp_path):
    keystore = founded(tmp_path / "old")
    file = back_up(tmp_path / "old", tmp_path / "b")
    with pytest.raises(UsageError, match="already exists"):
        back_up(tmp_path / "old", file)
    with pytest.raises(UsageError, match="would be lost with it"):
        back_up(tmp_path / "old", tmp_path / "old/default/b")
    for name in (None, "second"):
        with pytest.raises(UsageError, match="already contains a mesh"):
            restore_machine(file, tmp_path / "old", name, None)
    claim = keystore.claim("desk", client=False, now_ms=now_ms())
    claim.announce(["tcp://127.0.0.1:1"])
    with pytest.raises(UsageError, match="desk is running in"):
        restore_machine(file, tmp_path / "old", None, None)
    claim.release()
    (tmp_path / "new/default/notes").mkdir(parents=True)
    with pytest.raises(UsageError, match="is not empty"):
        restore_machine(file, tmp_path / "new", None, None)


@pytest.mark.parametrize("failure", [KeyboardInterrupt(), OSError(28, "No space left on device")], ids=repr)
def test_a_backup_or_restore_that_fails_leaves_nothing(tmp_path, monkeypatch, failure):
    founded(tmp_path / "old")
    file = back_up(tmp_path / "old", tmp_path / "b")

    def fail(descriptor):
        raise failure

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises((KeyboardInterrupt, JournalError)):
        back_up(tmp_path / "old", tmp_path / "second")
    with pytest.raises((KeyboardInterrupt, KeystoreError, JournalError)):
        restore_machine(file, tmp_path / "new", None, None)
    assert {path.name for path in tmp_path.iterdir()} == {"old", "b"}


def test_a_damaged_journal_is_not_called_a_backup(tmp_path):
    journal = founded(tmp_path / "old").journals()["desk"]
    journal.write_bytes(journal.read_bytes()[:8192] + bytes(journal.stat().st_size - 8192))
    with pytest.raises(JournalError, match=r"messages\.sqlite is corrupt"):
        back_up(tmp_path / "old", tmp_path / "b")


def test_the_backup_of_an_encrypted_machine_needs_its_key_and_shows_no_secret(tmp_path, monkeypatch):
    founded(tmp_path / "old", is_encrypted=True)
    file, key = back_up(tmp_path / "old", tmp_path / "b"), tmp_path / "old/default/storage.key"
    for secret in (key, tmp_path / "old/default/authority/key.msgpack"):
        assert secret.read_bytes()[-32:] not in file.read_bytes()
    (tmp_path / "other").write_text("ab" * 32)
    for given, said in ((None, "does not contain its key"), (tmp_path / "other", "is not encrypted with the key in")):
        with pytest.raises(UsageError, match=said):
            restore_machine(file, tmp_path / "new", None, given)
    assert not (tmp_path / "new").exists()
    restore_machine(file, tmp_path / "new", None, key)
    with StoredDeadLetters(tmp_path / "new/default/nodes/desk/messages.sqlite") as stored:
        assert sum(stored.waiting().values()) == 1
    monkeypatch.setenv("ZMESH_STORAGE_KEY_FILE", str(key))
    restore_machine(file, tmp_path / "apart", None, None)
    assert "default/storage.key" not in files_below(tmp_path / "apart")
    assert b"SQLite" not in (tmp_path / "apart/default/nodes/desk/messages.sqlite").read_bytes()


def test_a_copy_of_the_state_that_is_encrypted_is_called_so(tmp_path):
    source = founded(tmp_path / "old", is_encrypted=True).journals()["desk"]
    for name, said in (("plain", "run 'zmesh encrypt'"), ("encrypted", "is not encrypted with this machine's key")):
        files = founded(tmp_path / name, is_encrypted=name == "encrypted").state_files()["desk"]
        with pytest.raises(JournalError, match=said):
            zmesh.restore_state(source, files.weak)
    with pytest.raises(JournalError, match="restore it with 'zmesh restore'"):
        zmesh.restore_state(back_up(tmp_path / "old", tmp_path / "b"), files.weak)


@pytest.mark.parametrize("missing", ["storage.key", "encryption.json"])
def test_a_node_with_encrypted_files_does_not_start_without_their_key_and_a_client_does(tmp_path, missing):
    keystore = founded(tmp_path, is_encrypted=True)
    (tmp_path / "default" / missing).unlink()
    before = files_below(tmp_path)
    for name in ("desk", "desk/new", None):
        with pytest.raises(KeystoreError, match="are encrypted"):
            keystore.claim(name, client=False, now_ms=now_ms())
    assert b"are encrypted" in run_here("zmesh", "token", home=tmp_path).stderr
    keystore.claim(None, client=True, now_ms=now_ms()).release()
    assert files_below(tmp_path) == before
    assert (run_here("zmesh", "encrypt", home=tmp_path).returncode == 0) is (missing == "encryption.json")


def test_copies_of_two_journals_show_one_moment(tmp_path):
    """The first copy is ready before the messages are stored, and has them. Neither has what is stored later."""
    with opened(tmp_path / "a") as first, opened(tmp_path / "b") as second:
        targets = [sqlite3.connect(":memory:", check_same_thread=False) for _ in range(2)]
        copies = []
        for journal, target in zip((first, second), targets, strict=True):
            outbox = OutboxTable(journal)
            copies.append(journal.begin_copy(target))
            copies[-1].wait_until_ready()
            outbox.append([outgoing(1)])
            settle(journal)
        for copy in copies:
            copy.finish()
            copy.wait_until_whole()
        commits = second.commits
        outbox.append([outgoing(2)])
        assert second.commits == commits
        assert [copy.release() for copy in copies] == [True, True]
    for target in targets:
        with closing(target):
            assert target.execute("SELECT count(*) FROM outbox").fetchone() == (1,)


@in_loop
async def test_a_running_machine_comes_back_from_nothing_under_another_host_name(tmp_path, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "desk")
    async with zmesh.AgentNetwork(config(tmp_path / "old", None)) as desk:
        await desk.state.put("plan", b"go home")
        await desk.state.flushed()
        await desk.state.strong("count").put(b"1")
        await (await desk.register_agent(7)).send(9, b"job", durable=True)
        join, _ = desk.invite(), Tokens(tmp_path / "old/default").make("robot", now_ms(), 3600)
        await asyncio.to_thread(back_up, tmp_path / "old", tmp_path / "b")
        # A starting node writes a few keys itself, which would be enough to pass a single later revision.
        for _ in range(30):
            later = await desk.state.strong("count").put(b"2")
    shutil.rmtree(tmp_path / "old")
    monkeypatch.setattr("socket.gethostname", lambda: "spare")
    said = await asyncio.to_thread(run_here, "zmesh", "restore", str(tmp_path / "b"), "--json", home=tmp_path)
    assert json.loads(said.stdout).items() >= {"withdrawn": 1, "tokens": ["robot"]}.items()
    assert b"have expired, because they may have been revoked after the backup: robot" in said.stdout
    assert Tokens(tmp_path / "default").all(now_ms()) == []
    assert Keystore(tmp_path, "default").rulings().away_s() > 60
    async with zmesh.AgentNetwork(config(tmp_path, None)) as desk:
        assert (desk.node_id, (await desk.state.get("plan")).data) == ("desk", b"go home")
        assert await desk.state.strong("count").get() == b"1"
        assert await desk.state.strong("count").put(b"3") > later
        assert (await anext(aiter(await desk.register_agent(9)))).payload == b"job"
        invitation = replace(zmesh.security.parse_join_string(join), addresses=desk.info().addresses)
        with pytest.raises(InvitationError):
            await asyncio.to_thread(enrol, invitation, "thief", NodeKeys.generate(), PATIENCE_S)
        assert (await desk.check_audit_log()).problem is None


@pytest.mark.slow
@in_loop
async def test_a_machine_that_is_restored_into_a_live_mesh_learns_what_it_has_forgotten(tmp_path):
    async with machines(tmp_path, "desk", "lamp", "oven", "thief") as mesh:
        desk, lamp, got = mesh["desk"], mesh["lamp"], []
        await lamp.register_agent(9, handler=lambda message: got.append(message.payload))
        sender = await desk.register_agent(7)

        async def act(node, agent, value):
            await node.state.strong("key").put(value)
            await node.state.put("plan", value, consistency=zmesh.ConsistencyLevel.QUORUM)
            await (await agent.send(9, value, durable=True)).handled(PATIENCE_S)

        await act(desk, sender, b"before")
        for name in ("lamp", "oven"):
            await desk.state.strong_set_voter(name, True, timeout_s=PATIENCE_S)
        await asyncio.to_thread(back_up, tmp_path / "desk", tmp_path / "b")
        await act(desk, sender, b"after")
        await mesh.stop("thief")
        await desk.revoke("thief")
        await until(lambda: Keystore(tmp_path / "lamp", "default").rulings().in_force(), "lamp knows")
        assert await node_of(desk).auditor.integrity.checkpoint()
        await mesh.stop("desk")
        desk = await mesh.start("desk")  # others remember a start for certain, and single writes only after a while
        await desk.state.strong("key").put(b"after")
        await mesh.stop("desk")
        await until(lambda: not sees(lamp, "desk"), "it has left")
        shutil.rmtree(tmp_path / "desk")
        restore_machine(tmp_path / "b", tmp_path / "desk", None, None)
        desk = await mesh.start("desk")
        await desk.registry.wait_for_nodes(3, PATIENCE_S)
        assert (await desk.state.get("plan", consistency=zmesh.ConsistencyLevel.QUORUM)).data == b"after"
        assert await desk.state.strong("key").get() == b"after"
        await until(lambda: incidents(desk, "strong_damaged"), "it has found that it must not vote")
        await act(desk, await desk.register_agent(7), b"restored")
        assert got == [b"before", b"after", b"restored"]
        await until(lambda: Keystore(tmp_path / "desk", "default").rulings().in_force(), "it knows the revocation")
        assert (await desk.check_audit_log()).problem is not None


def test_a_backup_has_the_arguments_of_unfinished_jobs_and_not_those_of_done_ones(tmp_path):
    @zmesh.function(durable=True)
    async def pay(context: zmesh.Context, card: str, asks: bool) -> bool:
        return asks and await context.input("Pay?", bool)

    async def back_up_while_running():
        async with zmesh.AgentNetwork(config(tmp_path / "old", "desk")) as network:
            await network.serve(pay)
            await (await network.remote(pay).spawn("card of a done job " * 1000, False)).result(PATIENCE_S)
            await network.remote(pay).spawn_as("open", "card of an open job", True)
            await asyncio.to_thread(back_up, tmp_path / "old", tmp_path / "backup")

    async def read_restored():
        async with zmesh.AgentNetwork(config(tmp_path / "new", "desk")) as network:
            return [status.state == "done" for status in await network.jobs.list()]

    asyncio.run(back_up_while_running())
    (replica,) = (tmp_path / "old").glob("default/nodes/*/strong.sqlite")
    zmesh.back_up_strong_state(replica, tmp_path / "strong")
    for backup in (tmp_path / "backup").read_bytes(), (tmp_path / "strong").read_bytes():
        assert (b"card of an open job" in backup, b"card of a done job" in backup) == (True, False)
    restore_machine(tmp_path / "backup", tmp_path / "new", None, None)
    assert asyncio.run(read_restored()) == [False, True]
