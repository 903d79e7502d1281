"""The audit log: what is appended stays as it was, or it shows."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

import zmesh
from tests.security.makers import NOW, YEAR_MS, founded, small_disk
from zmesh.base.sqlite.journal import Journal
from zmesh.errors import KeystoreError, ProtocolViolation
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.messaging.durable.tables import MESSAGES_FILE
from zmesh.security import AuditEntry, AuditEvent, AuditQuery, AuditVerdict
from zmesh.security.auditing.log import MAX_PENDING, MAX_TEXT, AuditFiles, AuditLog, LogEnd
from zmesh.security.auditing.verify import Checkpoint, countersign, read_checkpoint
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import IdentityLock
from zmesh.state.weak.tables import SHARDS_FILE

Claim = Callable[..., IdentityLock]


def entry(who: str = "laptop", **fields: object) -> AuditEntry:
    return AuditEntry(**{"at_ms": NOW, "event": AuditEvent.MEMBER_JOINED, "who": who, **fields})


def write(keystore: Keystore, count: int) -> LogEnd:
    return keystore.audit().append([entry(f"node{number}") for number in range(count)])


def lines_of(keystore: Keystore) -> list[bytes]:
    (path,) = keystore.audit().segments()
    return path.read_bytes().splitlines(keepends=True)


def replace_lines(keystore: Keystore, lines: list[bytes]) -> None:
    (path,) = keystore.audit().segments()
    path.write_bytes(b"".join(lines))


def problem(verdict: AuditVerdict) -> tuple[int, str]:
    assert verdict.problem is not None
    return verdict.problem.number, verdict.problem.text


def test_entries_are_numbered_and_the_log_is_sound(founder: Keystore) -> None:
    before = founder.check_audit().last
    assert write(founder, 5).number == before + 5
    verdict = founder.check_audit()
    assert (verdict.first, verdict.last, verdict.problem) == (1, before + 5, None)
    assert [each.who for each in founder.audit().entries(after=before + 3)] == ["node3", "node4"]


def test_processes_take_turns_in_one_log(founder: Keystore) -> None:
    before = founder.check_audit().last
    several = [founder.audit() for _ in range(4)]

    def write_some(files: AuditFiles) -> None:
        for _ in range(10):
            files.append([entry()])

    threads = [threading.Thread(target=write_some, args=(files,)) for files in several]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    verdict = founder.check_audit()
    assert (verdict.last, verdict.problem) == (before + 40, None)


# -- what an attacker or a disk does to it -----------------------------------------------------------------------------


def test_a_changed_entry_is_named(founder: Keystore) -> None:
    write(founder, 5)
    lines = lines_of(founder)
    lines[3] = lines[3].replace(b"node", b"mode")
    replace_lines(founder, lines)
    assert problem(founder.check_audit()) == (3, "entry 3, or the one before it, was modified")


def test_a_hole_is_named(founder: Keystore) -> None:
    write(founder, 5)
    lines = lines_of(founder)
    replace_lines(founder, [*lines[:2], *lines[4:]])
    assert problem(founder.check_audit()) == (2, "entries 2 to 3 are missing")


def test_a_file_of_another_log_does_not_continue_this_one(tmp_path):
    keystores = [founded(tmp_path / name) for name in ("own", "other")]
    for name in ("own", "other"):
        files = AuditFiles(tmp_path / name / "lab", limit_bytes=40_000)
        for _ in range(2):
            files.append([entry(detail="x" * MAX_TEXT)] * 10)
    own, other = (keystore.audit().segments()[-1] for keystore in keystores)
    assert own.name == other.name
    other.replace(own)
    assert problem(keystores[0].check_audit()) == (
        int(own.stem),
        f"the file does not continue from entry {int(own.stem) - 1}",
    )


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        (lambda header: b"", "the audit log file contains no complete line"),
        (lambda header: header.replace(b'"format":1', b'"format":2'), "from a newer version of zmesh"),
        (lambda header: header.replace(b'"log":"', b'"log":"00'), "the first line of the file was modified"),
    ],
)
def test_a_changed_first_line_is_named(founder, change, complaint):
    write(founder, 1)
    replace_lines(founder, [change(lines_of(founder)[0])])
    assert complaint in problem(founder.check_audit())[1]


def test_only_the_log_itself_can_say_that_its_beginning_was_removed(founder):
    files = AuditFiles(founder.audit().directory.parent, limit_bytes=40_000)
    end = files.append([entry(detail="x" * MAX_TEXT)] * 10)
    files.append([entry(target=str(end.number))])
    files.segments()[0].unlink()
    assert "the log has no record of removing them" in problem(founder.check_audit())[1]
    files.append([entry(event=AuditEvent.TRIMMED, target=str(end.number - 1))])
    assert founder.check_audit().problem is not None
    files.append([entry(event=AuditEvent.TRIMMED, target=str(end.number))])
    assert founder.check_audit().problem is None


def test_a_damaged_entry_neither_hides_the_others_nor_ends_the_log(founder):
    end = write(founder, 2)
    replace_lines(founder, [*lines_of(founder)[:-1], b"{damaged\n"])
    assert write(founder, 1).number == end.number + 1
    damaged, later = founder.audit().entries(after=end.number - 1)
    assert (damaged.number, damaged.outcome, later.who) == (end.number, "failed", "node0")
    assert problem(founder.check_audit())[0] == end.number


def test_a_missing_file_is_a_hole(tmp_path: Path) -> None:
    keystore = founded(tmp_path)
    files = AuditFiles(tmp_path / "lab", limit_bytes=200_000)
    for _ in range(120):
        files.append([entry(detail="x" * MAX_TEXT)])
    first, second, *_ = files.segments()
    second.unlink()
    begin = int(second.stem)
    number, text = problem(keystore.check_audit())
    assert number == begin
    assert text.startswith(f"entries {begin} to ")
    assert first.exists()


@settings(max_examples=100)
@given(data=st.data())
def test_any_flipped_bit_is_noticed(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject) -> None:
    """In any entry, any hash, and the first line."""
    if not (keystore := KEPT.get("log")):
        keystore = KEPT["log"] = founded(tmp_path_factory.mktemp("audit"))
        write(keystore, 5)
        assert keystore.check_audit().problem is None
    (path,) = keystore.audit().segments()
    sound = path.read_bytes()
    at, bit = data.draw(st.integers(0, len(sound) - 1)), data.draw(st.integers(0, 7))
    flipped = sound[at] ^ 1 << bit
    if bytes([sound[at]]).lower() == bytes([flipped]).lower() and sound[at : at + 1] in b"abcdef":
        return  # a hexadecimal digit in the other case is the same digit
    path.write_bytes(sound[:at] + bytes([flipped]) + sound[at + 1 :])
    try:
        assert keystore.check_audit().problem is not None
    finally:
        path.write_bytes(sound)


KEPT: dict[str, Keystore] = {}


def test_an_entry_that_a_killed_process_has_begun_is_removed_and_that_is_written(founder: Keystore) -> None:
    end = write(founder, 2)
    (path,) = founder.audit().segments()
    path.write_bytes(path.read_bytes() + b'{"hash":"12')
    assert problem(founder.check_audit())[0] == end.number + 1
    write(founder, 1)
    assert founder.check_audit().problem is None
    assert [each.event for each in founder.audit().entries(after=end.number)] == ["log.repaired", "member.joined"]


# -- countersignatures -------------------------------------------------------------------------------------------------


def signed(keystore: Keystore, witness: IdentityLock, end: LogEnd) -> Checkpoint:
    """Have a witness sign the end, and write that into the log."""
    proof = countersign(witness.identity, "desk", end, NOW)
    keystore.audit().append([entry("witness", event=AuditEvent.COUNTERSIGNED, proof=proof)])
    return read_checkpoint(proof, keystore.mesh_id(), witness.identity.authority_public)


def recomputed(keystore: Keystore, change: Callable[[list[AuditEntry]], list[AuditEntry]]) -> None:
    """What somebody can do who may write the files: change entries, and recompute every hash."""
    files = keystore.audit()
    entries = list(files.entries())
    (path,) = files.segments()
    header = path.read_bytes().splitlines(keepends=True)[0]
    path.write_bytes(header)
    AuditFiles(files.directory.parent).append(change(entries))


def test_a_chain_that_was_recomputed_does_not_fit_the_countersignature(founder: Keystore, claim: Claim) -> None:
    witness = claim(founder, "witness")
    first = signed(founder, witness, write(founder, 2))
    last = signed(founder, witness, write(founder, 3))
    sound = founder.check_audit()
    assert (sound.signed, sound.signers, sound.problem) == (last.number, ("witness",), None)
    recomputed(founder, lambda entries: [*entries[:5], entry("nobody"), *entries[6:]])
    number, text = problem(founder.check_audit())
    assert number == first.number + 1
    assert text == (
        f"one of the entries {first.number + 1} to {last.number} was modified: witness has countersigned its earlier "
        "content"
    )


def test_a_cut_off_last_entry_is_noticed_too(founder, claim):
    remembered = signed(founder, claim(founder, "witness"), write(founder, 2))
    replace_lines(founder, lines_of(founder)[:-1])  # the countersignature itself
    verdict = founder.check_audit([remembered])
    assert (verdict.problem, verdict.signed, verdict.signers) == (None, remembered.number, ("witness",))
    replace_lines(founder, lines_of(founder)[:-1])
    assert "the log is truncated" in problem(founder.check_audit([remembered]))[1]


@pytest.mark.parametrize(
    ("changed", "at_ms", "complaint"),
    [
        ({"node_id": "vault"}, NOW, "signed by witness, but names vault"),
        ({"mesh_id": "0" * 32}, NOW, "signed by witness, but names witness"),
        ({"signing_seed": bytes(32)}, NOW, "the audit log signature of witness is invalid"),
        ({}, NOW - YEAR_MS, "no valid certificate at the time of signing"),
        ({}, NOW + 20 * YEAR_MS, "no valid certificate at the time of signing"),
    ],
)
def test_a_false_countersignature_is_refused_and_spoils_the_log(founder, claim, changed, at_ms, complaint):
    identity = claim(founder, "witness").identity
    proof = countersign(replace(identity, **changed), "desk", write(founder, 1), at_ms)
    with pytest.raises(ProtocolViolation, match=complaint):
        read_checkpoint(proof, identity.mesh_id, identity.authority_public)
    end = founder.audit().append([entry("witness", event=AuditEvent.COUNTERSIGNED, proof=proof)])
    assert problem(founder.check_audit())[0] == end.number


def test_a_cut_off_end_is_noticed_by_what_others_remember(founder: Keystore, claim: Claim) -> None:
    remembered = signed(founder, claim(founder, "witness"), write(founder, 6))
    replace_lines(founder, lines_of(founder)[:4])
    assert founder.check_audit().problem is None  # the log alone cannot show it
    number, text = problem(founder.check_audit([remembered]))
    assert number == 4
    assert text == f"the log is truncated after entry 3: witness has countersigned entry {remembered.number}"


def test_a_log_that_was_replaced_is_noticed_too(founder: Keystore, claim: Claim) -> None:
    remembered = signed(founder, claim(founder, "witness"), write(founder, 2))
    (path,) = founder.audit().segments()
    path.unlink()
    assert "was replaced" in problem(founder.check_audit([remembered]))[1]
    write(founder, 9)
    assert "was replaced" in problem(founder.check_audit([remembered]))[1]


@settings(max_examples=66)
@given(data=st.data())
def test_a_countersignature_with_a_flipped_bit_is_refused(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    if not (keystore := KEPT.get("proof")):
        keystore = KEPT["proof"] = founded(tmp_path_factory.mktemp("audit"))
    witness = keystore.claim("witness", client=False, now_ms=NOW)
    try:
        proof = countersign(witness.identity, "desk", LogEnd("ab" * 16, 7, "cd" * 32), NOW)
        public = witness.identity.authority_public
        assert read_checkpoint(proof, keystore.mesh_id(), public).number == 7
        at, bit = data.draw(st.integers(0, len(proof) - 1)), data.draw(st.integers(0, 7))
        broken = proof[:at] + bytes([proof[at] ^ 1 << bit]) + proof[at + 1 :]
        with pytest.raises(Exception, match=r".") as refused:
            read_checkpoint(broken, keystore.mesh_id(), public)
        assert type(refused.value).__name__ == "ProtocolViolation"
    finally:
        witness.release()


# -- its size, and a full disk -----------------------------------------------------------------------------------------


def test_the_oldest_entries_go_when_the_log_is_full_and_it_says_so(tmp_path: Path) -> None:
    keystore, limit = founded(tmp_path), 200_000
    files = AuditFiles(tmp_path / "lab", limit_bytes=limit)
    for _ in range(600):
        files.append([entry(detail="x" * MAX_TEXT)])
        assert sum(path.stat().st_size for path in files.segments()) <= limit + 2 * MAX_TEXT
    verdict = keystore.check_audit()
    assert verdict.first > 1
    assert verdict.problem is None
    trimmed = [each for each in files.entries() if each.event is AuditEvent.TRIMMED]
    assert int(trimmed[-1].target) == verdict.first - 1
    files.segments()[0].unlink()
    assert "the log has no record of removing them" in problem(keystore.check_audit())[1]


def test_a_home_that_was_removed_does_not_come_back(founder: Keystore) -> None:
    """A node that still runs would leave a directory in which no mesh can be founded."""
    write(founder, 1)
    home = founder.audit().directory.parents[1]
    shutil.rmtree(home)
    with pytest.raises(KeystoreError, match="no longer exists"):
        write(founder, 1)
    assert not home.exists()


def test_long_texts_are_cut(founder: Keystore) -> None:
    long = "y" * (MAX_TEXT + 1)
    end = founder.audit().append([entry(long, target=long, rule=long, detail=long)])
    (last,) = founder.audit().entries(after=end.number - 1)
    assert {last.who, last.target, last.rule, last.detail} == {"y" * (MAX_TEXT - 3) + "..."}


def test_entries_wait_while_the_log_cannot_be_written_and_those_without_room_are_counted(tmp_path):
    files, told, ends = AuditFiles(tmp_path / "lab"), SimpleQueue(), SimpleQueue()
    log = AuditLog(files, told.put)
    for _ in range(MAX_PENDING + 3):
        log.record(entry())
    log.call_with_end(ends.put)
    log.start()
    try:
        assert "no longer exists" in told.get(timeout=30)
        assert ends.empty()
        (tmp_path / "lab").mkdir()
        log.call_with_end(ends.put)  # which also makes it try again at once
        assert (told.get(timeout=30), ends.get(timeout=30).number) == ("", MAX_PENDING + 1)
        log.record(entry("later"))
    finally:
        log.close()
    written = [(each.event, each.count) for each in files.entries(after=MAX_PENDING)]
    assert (written, told.empty()) == ([(AuditEvent.LOST, 3), (AuditEvent.MEMBER_JOINED, 1)], True)


@pytest.mark.system
def test_a_full_disk_is_reported_and_nothing_is_lost_when_there_is_room_again(founder: Keystore) -> None:
    told: list[str] = []
    has_told = threading.Event()

    def take(trouble: str) -> None:
        told.append(trouble)
        has_told.set()

    with small_disk(founder.audit().directory) as fill:
        before = write(founder, 20).number
        ballast = fill()
        log = AuditLog(founder.audit(), take)
        log.start()
        try:
            names = [f"later{number}" for number in range(100)]  # more than what is left of the last page
            for name in names:
                log.record(entry(name, detail="x" * 500))
            assert has_told.wait(30)
            assert "the disk is full; free some space" in told[0]
            assert founder.check_audit().problem is None  # nothing is left of what was written in part
            has_told.clear()
            ballast.unlink()
            assert has_told.wait(30)
            assert told[1:] == [""]
        finally:
            log.close()
        assert [each.who for each in founder.audit().entries(after=before)] == names
        assert founder.check_audit().problem is None


@pytest.mark.system
def test_an_act_of_the_authority_is_done_though_it_cannot_be_written_and_that_is_logged(
    founder: Keystore, caplog: pytest.LogCaptureFixture
) -> None:
    with small_disk(founder.audit().directory) as fill:
        fill()
        assert founder.authority().create_invitation(NOW, YEAR_MS // 365, ["tcp://10.0.0.5:7650"])
    assert "an administrative action could not be written to the audit log" in caplog.text
    assert "the disk is full" in caplog.text


# -- what the authority does -------------------------------------------------------------------------------------------


def test_the_log_says_who_let_a_machine_in(founder: Keystore, laptop: Keystore) -> None:
    entries = list(founder.audit().entries())
    made = next(each for each in entries if each.event is AuditEvent.INVITATION_MADE)
    used = next(each for each in entries if each.event is AuditEvent.INVITATION_USED)
    assert made.who.startswith("user ")
    assert used.rule == made.target
    assert used.who in laptop.names()
    assert used.key.count("-") == 4


def test_reading_on_gives_what_comes(tmp_path: Path) -> None:
    files = AuditFiles(tmp_path / "lab", limit_bytes=40_000)
    (tmp_path / "lab").mkdir()
    files.append([entry("before")])
    news = files.follow()
    assert next(news) is None
    count = 0
    for number in range(60):  # several files
        files.append([entry(str(number), detail="x" * MAX_TEXT)])
        found = [each for each in iter(lambda: next(news), None) if each is not None]
        assert [each.who for each in found if each.event is AuditEvent.MEMBER_JOINED] == [str(number)]
        count += 1
    assert count == 60


@pytest.mark.parametrize("missing_bytes", [1, 2, 40])
@pytest.mark.parametrize("has_crashed", [False, True])
def test_follow_can_start_inside_a_line(tmp_path: Path, has_crashed: bool, missing_bytes: int) -> None:
    files = AuditFiles(tmp_path)
    files.append([entry("before"), entry("partly written")])
    (path,) = files.segments()
    whole = path.read_bytes()
    path.write_bytes(whole[:-missing_bytes])
    news = files.follow()
    assert next(news) is None

    if not has_crashed:
        path.write_bytes(whole)
    files.append([entry("after")])
    # After a crash, the entry about the repair replaces the incomplete one.
    assert list(iter(lambda: next(news), None)) == list(files.entries())[-2:]


def test_what_a_program_does_to_the_files_of_a_stopped_node_is_written(founder: Keystore, tmp_path: Path) -> None:
    node = founder.audit().directory.parent / "nodes" / "desk"
    node.mkdir(parents=True)
    for name, kind in (("state.sqlite", SHARDS_FILE), ("messages.sqlite", MESSAGES_FILE)):
        Journal(node / name, kind).close()
    copy = tmp_path / "copy"
    zmesh.back_up_state(node / "state.sqlite", copy)
    zmesh.restore_state(copy, node / "state.sqlite")
    with StoredDeadLetters(node / "messages.sqlite") as letters:
        letters.purge()  # there are none, so this is no act
    found = [(each.event, each.node, each.target) for each in founder.audit().entries() if each.node == "desk"]
    assert found == [(AuditEvent.BACKUP_MADE, "desk", str(copy)), (AuditEvent.BACKUP_RESTORED, "desk", str(copy))]


# -- reading -----------------------------------------------------------------------------------------------------------


def test_entries_are_found_across_files(tmp_path):
    files = AuditFiles(tmp_path, limit_bytes=40_000)
    for _ in range(3):
        files.append([*[entry(detail="x" * MAX_TEXT)] * 9, entry(event=AuditEvent.WITNESSED)])
    assert len(files.segments()) == 3
    for after in (9, 10, 11):
        assert [each.number for each in files.entries(after)] == list(range(after + 1, 31))
    assert [each.number for each in files.last(10)] == [19, *range(21, 30)]  # without countersignatures


ENTRIES = [
    entry("user ada", at_ms=1, event=AuditEvent.INVITATION_MADE, target="invitation 7"),
    entry("lamp", at_ms=2, event=AuditEvent.INVITATION_USED, rule="invitation 7", outcome="allowed"),
    entry("Lamp", at_ms=3, event=AuditEvent.REQUEST_REFUSED, target="ask map", outcome="refused"),
    entry("lampshade", at_ms=4, event=AuditEvent.INCIDENT, detail="no map", outcome="failed"),
    entry("clamp", at_ms=5, event=AuditEvent.COUNTERSIGNED),
]


@pytest.mark.parametrize(
    ("query", "found"),
    [
        (AuditQuery(), [1, 2, 3, 4]),
        (AuditQuery(is_complete=True), [1, 2, 3, 4, 5]),
        (AuditQuery(("log",)), [5]),
        (AuditQuery(refused=True), [3, 4]),
        (AuditQuery(since_ms=3, until_ms=3), [3]),
        (AuditQuery(("LAMP",), is_complete=True), [1, 2, 3]),  # with the invitation that let it in
        (AuditQuery(("lamp", "map")), [3]),
    ],
)
def test_a_query_selects_entries(query, found):
    assert [each.at_ms for each in query.find(ENTRIES)] == found
