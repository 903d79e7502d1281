"""The current user, and the security descriptors that say who owns a file and who may use it.

``posix.py`` documents the public functions that both systems have. Their parameters ``is_effective``, ``status`` and
``mode`` matter only there.

A SID (security identifier) names a user or a group, and an ACL (access control list) gives rights to SIDs. SDDL is the
text form of a security descriptor.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import os
from ctypes import byref, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE
from functools import cache
from pathlib import Path
from typing import Final

from zmesh.base.system.common import FileAccess
from zmesh.base.system.windows.access_lists import ACL_HEADER, EVERYONE, evaluate_access, format_sid, owner_only
from zmesh.base.system.windows.api import advapi32, check, current_process, handle_of, kernel32

_TOKEN_QUERY: Final = 0x8
_TOKEN_USER: Final = 1
_TOKEN_USER_WORDS: Final = 32  # The structure has two words, and is followed by a SID of at most 68 bytes.
_SDDL_REVISION_1: Final = 1
_SE_FILE_OBJECT: Final = 1
_OWNER_AND_DACL: Final = 0x1 | 0x4  # The DACL is the ACL that grants and denies access.
_MAX_NAME_CHARACTERS: Final = 257


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("nLength", DWORD), ("lpSecurityDescriptor", c_void_p), ("bInheritHandle", BOOL))


@cache
def _user_sid() -> str:
    token = HANDLE()
    check(advapi32.OpenProcessToken(current_process(), _TOKEN_QUERY, byref(token)))
    try:
        user = (c_void_p * _TOKEN_USER_WORDS)()
        check(advapi32.GetTokenInformation(token, _TOKEN_USER, user, ctypes.sizeof(user), byref(DWORD())))
        # The first word of the structure points to the SID.
        return _sid_at(c_void_p(user[0]))
    finally:
        kernel32.CloseHandle(token)


def _sid_at(pointer: c_void_p) -> str:
    return format_sid(ctypes.string_at(pointer, advapi32.GetLengthSid(pointer)))


@cache
def _account_name(sid: str) -> str:
    """The name of a user or group, or the SID itself if it has no name. This may ask a domain controller."""
    binary = c_void_p()
    if not advapi32.ConvertStringSidToSidW(sid, byref(binary)):
        return sid
    name = ctypes.create_unicode_buffer(_MAX_NAME_CHARACTERS)
    domain = ctypes.create_unicode_buffer(_MAX_NAME_CHARACTERS)
    is_found = advapi32.LookupAccountSidW(
        None, binary, name, byref(DWORD(len(name))), domain, byref(DWORD(len(domain))), byref(DWORD())
    )
    kernel32.LocalFree(binary)
    return name.value if is_found and name.value else sid


def user_name(*, is_effective: bool = False) -> str:
    return _account_name(_user_sid())


@cache
def owner_only_attributes(*, is_directory: bool) -> _SecurityAttributes:
    """The attributes for creating a file or directory that only this user can open. They are never freed."""
    text = owner_only(_user_sid(), is_directory=is_directory)
    security = c_void_p()
    check(advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW(text, _SDDL_REVISION_1, byref(security), None))
    return _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), security, False)


def file_access(file: Path | int, status: os.stat_result) -> FileAccess:
    owner = c_void_p()
    acl = c_void_p()
    security = c_void_p()
    # The two None arguments omit the file's group and its auditing ACL. ``owner`` and ``acl`` point into ``security``.
    query = (_SE_FILE_OBJECT, _OWNER_AND_DACL, byref(owner), None, byref(acl), None, byref(security))
    if isinstance(file, int):
        error = advapi32.GetSecurityInfo(handle_of(file), *query)
    else:
        # A link has an ACL of its own, which does not protect its target.
        error = advapi32.GetNamedSecurityInfoW(os.path.realpath(file), *query)
    if error:
        raise ctypes.WinError(error)
    try:
        owner_sid = _sid_at(owner) if owner.value else EVERYONE
        return evaluate_access(_user_sid(), owner_sid, _acl_at(acl), _account_name)
    finally:
        kernel32.LocalFree(security)


def _acl_at(pointer: c_void_p) -> bytes | None:
    if not pointer.value:
        return None
    size, _ = ACL_HEADER.unpack(ctypes.string_at(pointer, ACL_HEADER.size))
    return ctypes.string_at(pointer, size)


def how_to_restrict(path: Path, mode: int) -> str:
    # F is full control. With (OI)(CI), files and subdirectories inherit it.
    rights = "(OI)(CI)F" if path.is_dir() else "F"
    # The first command removes the explicit entries, and the second one the inherited ones.
    return f'`icacls "{path}" /reset` and `icacls "{path}" /inheritance:r /grant:r "*{_user_sid()}:{rights}"`'
