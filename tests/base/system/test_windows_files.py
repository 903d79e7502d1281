"""The rules for access control lists and file names on Windows. ``on_windows.py`` applies them to real files."""

import struct

import pytest

from zmesh.base.system.windows.access_lists import EVERYONE, evaluate_access, owner_only
from zmesh.base.system.windows.names import why_name_is_unusable

ME = "S-1-5-21-1-2-4000000000-1001"
NEIGHBOUR = "S-1-5-21-1-2-4000000000-1002"
SYSTEM = "S-1-5-18"
ADMINISTRATORS = "S-1-5-32-544"
FULL_CONTROL = 0x1F01FF
READ_AND_EXECUTE = 0x1200A9


def entry(sid, rights=FULL_CONTROL, *, entry_type=0, flags=0):
    revision, authority, *parts = map(int, sid.split("-")[1:])
    binary = struct.pack(f"<BB6s{len(parts)}I", revision, len(parts), authority.to_bytes(6), *parts)
    return struct.pack("<BBHI", entry_type, flags, 8 + len(binary), rights) + binary


def access(*entries, owner=ME):
    body = b"".join(entries)
    return evaluate_access(ME, owner, struct.pack("<BxHH2x", 2, 8 + len(body), len(entries)) + body, str)


def test_new_files_belong_to_the_user_alone_and_inherit_nothing():
    assert owner_only(ME, is_directory=False) == f"O:{ME}D:P(A;;FA;;;{ME})"
    assert owner_only(ME, is_directory=True) == f"O:{ME}D:P(A;OICI;FA;;;{ME})"


@pytest.mark.parametrize("owner", [ME, ADMINISTRATORS])
def test_a_default_user_profile_is_private(owner):
    found = access(entry(SYSTEM), entry(ADMINISTRATORS), entry(ME), entry("S-1-3-4"), owner=owner)
    assert (found.other_owner, found.is_private, found.can_others_write) == ("", True, False)


def test_another_owner_is_named():
    assert access(entry(ME), owner=NEIGHBOUR).other_owner == NEIGHBOUR


@pytest.mark.parametrize("flags", [0, 0xB], ids=["itself", "its future files"])
def test_directory_that_another_user_can_read_is_not_private(flags):
    found = access(entry(ME), entry(NEIGHBOUR, READ_AND_EXECUTE, flags=flags))
    assert (found.is_private, found.can_others_write, found.permissions) == (False, False, NEIGHBOUR)


@pytest.mark.parametrize("right", [0x2, 0x4, 0x40, 0x1_0000, 0x4_0000, 0x8_0000, 0x1000_0000, 0x4000_0000], ids=hex)
def test_each_right_to_add_delete_or_grant_counts_as_writing(right):
    assert access(entry(ME), entry(NEIGHBOUR, right)).can_others_write


def test_denying_entry_is_harmless_and_an_unknown_one_is_not():
    assert access(entry(NEIGHBOUR, entry_type=1), entry(ME)).is_private
    assert not access(entry(ME, entry_type=5)).is_private


def test_file_without_an_access_list_is_open_to_everyone():
    found = evaluate_access(ME, ME, None, str)
    assert (found.is_private, found.can_others_write, found.permissions) == (False, True, EVERYONE)


@pytest.mark.parametrize("name", ["con", "NUL", "aux.example.org", "com1", "Lpt9", "desk.", "Desk", "..\\up", "c:x"])
def test_name_that_windows_cannot_store_is_refused(tmp_path, name):
    (tmp_path / "desk").mkdir()
    assert why_name_is_unusable(tmp_path, name).startswith("Windows ")


@pytest.mark.parametrize("name", ["desk", "desk+con", "console", "com10", "my.con"])
def test_similar_name_is_usable(tmp_path, name):
    (tmp_path / "desk").mkdir()
    assert why_name_is_unusable(tmp_path, name) == ""
