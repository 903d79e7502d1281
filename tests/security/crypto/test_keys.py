"""Keys have the forms that ZeroMQ and the specification want, and their files survive crashes."""

from __future__ import annotations

import errno
import hashlib
import os
import resource
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st
from zmq.utils import z85

from zmesh.errors import KeystoreError
from zmesh.security.crypto import keys
from zmesh.security.crypto.keys import (
    AuthorityFile,
    FileLock,
    MeshFile,
    NodeKeys,
    check_directory,
    curve_public_of,
    explained,
    fingerprint_of,
    holder_of,
    load,
    mesh_id_of,
    new_curve_secret,
    parse_fingerprint,
    read_private,
    rename_unless_exists,
    save,
    write_private,
    z85_decode,
    z85_encode,
)

KEYS = st.binary(min_size=32, max_size=32)


@given(KEYS)
def test_z85_is_the_one_of_zeromq(key: bytes) -> None:
    assert z85_encode(key) == z85.encode(key)
    assert z85_decode(z85_encode(key)) == key


@pytest.mark.parametrize(
    "text", [b"", b"a" * 39, b"a" * 41, b"~" * 40, b" " * 40, b"#" * 40, b"\xff" * 40, b"a" * 39 + b"\n"], ids=repr
)
def test_text_that_is_not_a_z85_key_is_a_value_error(text: bytes) -> None:
    with pytest.raises(ValueError, match=r"Z85|overflow"):
        z85_decode(text)


def test_a_made_key_pair_is_a_curve_key_pair() -> None:
    secret = new_curve_secret()
    assert curve_public_of(secret) == zmq.curve_public(secret)


def test_keys_are_never_made_twice() -> None:
    first, second = NodeKeys.generate(), NodeKeys.generate()
    assert first.curve_public != second.curve_public
    assert first.signing_public != second.signing_public


@pytest.mark.parametrize("size", [0, 31, 33])
def test_a_seed_of_another_size_is_a_value_error(size: int) -> None:
    with pytest.raises(ValueError, match="32 bytes"):
        NodeKeys(curve_secret=new_curve_secret(), signing_seed=bytes(size))


def test_a_fingerprint_is_the_start_of_the_keys_hash() -> None:
    key = bytes(range(32))
    digest = hashlib.blake2b(key).hexdigest().upper()
    assert fingerprint_of(z85_encode(key)) == "-".join(digest[i : i + 4] for i in range(0, 20, 4))
    assert parse_fingerprint(fingerprint_of(z85_encode(key)).replace("-", "\u2013")) == bytes.fromhex(digest[:20])


def test_a_mesh_id_is_the_start_of_the_authority_keys_hash() -> None:
    assert mesh_id_of(bytes(32)) == hashlib.blake2b(bytes(32)).hexdigest()[:32]


def test_the_holder_hash_covers_both_keys() -> None:
    first, second = NodeKeys.generate(), NodeKeys.generate()
    pairs = [(curve.curve_public, sign.signing_public) for curve in (first, second) for sign in (first, second)]
    assert len({holder_of(*pair) for pair in pairs}) == 4


# -- files and locks ---------------------------------------------------------------------------------------------------


ROOT = Path(__file__).parents[3]
PATIENCE_S = 60.0  # the bound of a test that has failed


def test_what_was_written_is_read_back(tmp_path: Path) -> None:
    assert read_private(tmp_path / "x") is None
    for data in (b"", b"one", b"2" * 100_000):
        write_private(tmp_path / "x", data)
        assert read_private(tmp_path / "x") == data
    assert os.listdir(tmp_path) == ["x"]


def test_a_write_that_fails_midway_leaves_the_old_file_and_nothing_else(tmp_path: Path) -> None:
    write_private(tmp_path / "x", b"old")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, hard))  # the kernel stops the write in the middle, as a full disk
    try:
        with pytest.raises(KeystoreError, match=r"cannot write .*/x: file too large"):
            write_private(tmp_path / "x", b"new" * 1000)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert read_private(tmp_path / "x") == b"old"
    assert os.listdir(tmp_path) == ["x"]


def test_the_content_is_synced_before_the_rename_and_the_rename_before_the_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    fsync, rename = os.fsync, Path.rename

    def watched_fsync(descriptor: int) -> None:
        steps.append("directory" if os.readlink(f"/proc/self/fd/{descriptor}") == str(tmp_path) else "file")
        fsync(descriptor)

    def watched_rename(self: Path, target: Path) -> Path:
        steps.append("rename")
        return rename(self, target)

    monkeypatch.setattr(os, "fsync", watched_fsync)
    monkeypatch.setattr(Path, "rename", watched_rename)
    write_private(tmp_path / "x", b"data")
    assert steps == ["file", "rename", "directory"]


def test_a_reader_never_sees_half_a_file_even_if_the_writer_is_killed(tmp_path: Path) -> None:
    code = (
        "import sys, pathlib; from zmesh.security.crypto.keys import *\n"
        "path = pathlib.Path(sys.argv[1]); save(path, AuthorityFile(b'x')); print('up', flush=True)\n"
        "while True:\n    for size in (1, 100_000): save(path, AuthorityFile(b'x' * size))"
    )
    path = tmp_path / "key.msgpack"
    with subprocess.Popen([sys.executable, "-c", code, str(path)], cwd=ROOT, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"up\n"
        seen, deadline = set[int](), time.monotonic() + PATIENCE_S
        try:
            while len(seen) < 2 and time.monotonic() < deadline:
                key = load(path, AuthorityFile)
                assert key is not None
                seen.add(len(key.signing_seed))
        finally:
            process.kill()
    assert seen == {1, 100_000}
    assert load(path, AuthorityFile) is not None


def test_a_file_of_another_kind_is_reported_as_damaged(tmp_path: Path) -> None:
    save(tmp_path / "x", AuthorityFile(b"seed"))
    with pytest.raises(KeystoreError, match="corrupt or from another version"):
        load(tmp_path / "x", MeshFile)


def test_a_huge_file_is_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "MAX_FILE_BYTES", 10)
    write_private(tmp_path / "x", b"x" * 11)
    with pytest.raises(KeystoreError, match="too large"):
        read_private(tmp_path / "x")


def test_a_directory_is_not_renamed_over_another(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_text(name)
    assert rename_unless_exists(tmp_path / "a", tmp_path / "target")
    assert not rename_unless_exists(tmp_path / "b", tmp_path / "target")
    assert (tmp_path / "target" / "file").read_text() == "a"
    with pytest.raises(KeystoreError, match="cannot make"):
        rename_unless_exists(tmp_path / "b", tmp_path / "missing" / "target")


def test_a_file_is_no_directory(tmp_path: Path) -> None:
    (tmp_path / "x").write_text("")
    with pytest.raises(KeystoreError, match="is not a directory"):
        check_directory(tmp_path / "x", private=True)


def test_a_lock_is_held_by_one_and_freed_by_release(tmp_path: Path) -> None:
    first, second = FileLock(tmp_path / "lock"), FileLock(tmp_path / "lock")
    assert first.try_acquire()
    assert not second.try_acquire()
    with pytest.raises(KeystoreError, match=r"has held .*/lock for 0\.02 s"):
        second.acquire(0.02)
    first.release()
    first.release()
    second.acquire(0.02)
    second.release()


def test_the_timeout_of_a_lock_applies_to_each_holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Thirty processes hold it for a second each, while one waits with a timeout of five."""
    holder = FileLock(tmp_path / "lock")
    waiter = FileLock(tmp_path / "lock")
    holder.acquire(5.0)
    seconds = []

    def pass_a_second(_pause_s: float) -> None:
        seconds.append(1)
        holder.release()
        if len(seconds) < 30:
            holder.acquire(5.0)
            assert (tmp_path / "lock").stat().st_mtime > 30, "the holder has not marked the file"
            os.utime(tmp_path / "lock", (len(seconds), len(seconds)))  # real timestamps are too coarse here

    monkeypatch.setattr(keys, "time", SimpleNamespace(monotonic=lambda: len(seconds), sleep=pass_a_second))
    waiter.acquire(5.0)
    waiter.release()
    assert len(seconds) == 30


def test_a_lock_is_not_handed_to_programs_that_its_holder_starts(tmp_path: Path) -> None:
    lock = FileLock(tmp_path / "lock")
    assert lock.try_acquire()
    command = [sys.executable, "-c", "print('up', flush=True); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, close_fds=False) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"up\n"
        lock.release()
        assert lock.try_acquire()
        lock.release()
        child.communicate(b"\n")


def test_a_lock_that_cannot_be_opened_is_reported(tmp_path: Path) -> None:
    with pytest.raises(KeystoreError, match="cannot lock"):
        FileLock(tmp_path / "missing" / "lock").try_acquire()


@pytest.mark.parametrize(
    ("number", "words"),
    [
        (errno.EACCES, "permission denied for the user"),
        (errno.EPERM, "permission denied for the user"),
        (errno.EROFS, "file system is read-only"),
        (errno.ENOSPC, "disk is full; free some space"),
        (errno.EDQUOT, "disk is full; free some space"),
        (errno.EIO, "input/output error"),
    ],
)
def test_every_failure_of_the_disk_is_a_sentence_with_a_remedy(number: int, words: str) -> None:
    with pytest.raises(KeystoreError) as caught, explained("write", Path("/x/key")):
        raise OSError(number, os.strerror(number))
    assert str(caught.value).startswith("cannot write /x/key: ")
    assert words in str(caught.value)
    assert "ZMESH_HOME" in str(caught.value)
