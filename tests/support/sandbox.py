"""Runs a command under the restrictions of a hardened systemd unit. They apply only to that command. Linux only.

    python sandbox.py RESTRICTION... -- COMMAND...

| restriction | systemd's setting |
|---|---|
| ``AF_NETLINK=EAFNOSUPPORT``, for any family and errno | ``RestrictAddressFamilies=`` |
| ``sched_setscheduler=EPERM``, for a name or a group in ``CALLS`` | ``SystemCallFilter=~`` |
| ``files=20`` | ``LimitNOFILE=`` |
| ``tasks=5``, as root | ``TasksMax=`` |
| ``proc=pid``, as root | ``ProcSubset=pid`` and ``ProtectProc=invisible`` |
| ``writable=DIRECTORY``, as root | ``ProtectSystem=strict`` with one ``StateDirectory=`` |
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import resource
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence

# The numbers of system calls on x86-64 and on arm64.
CALLS = {
    "socket": (41, 198),
    "socketpair": (53, 199),
    "bind": (49, 200),
    "listen": (50, 201),
    "flock": (73, 32),
    "eventfd2": (290, 19),
    "epoll_create1": (291, 20),
    "memfd_create": (319, 279),
    "getrandom": (318, 278),
    "sched_setscheduler": (144, 119),
    "sched_setparam": (142, 118),
    "sched_setaffinity": (203, 122),
    "setpriority": (141, 140),
    "setrlimit": (160, 164),
    "fchown": (93, 55),
    "fchownat": (260, 54),
}
GROUPS = {
    "@resources": ("sched_setscheduler", "sched_setparam", "sched_setaffinity", "setpriority", "setrlimit"),
    "@chown": ("fchown", "fchownat"),
}
MACHINES = ("x86_64", "aarch64")
IS_SUPPORTED = sys.platform == "linux" and platform.machine() in MACHINES
# A limit of tasks counts all processes of a user, and exempts root. So each command gets a user of its own.
FIRST_UNUSED_UID = 2_000_000_000


def restricted(restrictions: Sequence[str], command: Sequence[str]) -> list[str]:
    """The command line that runs ``command`` under the restrictions."""
    return [sys.executable, "-I", "-S", __file__, *restrictions, "--", *command]


def _fail_call(name: str, error: str, first_argument: int | None = None) -> None:
    """Install a seccomp filter, as described in seccomp(2)."""
    load_word, jump_if_equal, give_verdict = 0x20, 0x15, 0x06
    expected_by_offset = {0: CALLS[name][MACHINES.index(platform.machine())]}
    if first_argument is not None:
        expected_by_offset[16] = first_argument
    instruction = struct.Struct("HBBI")
    program = instruction.pack(give_verdict, 0, 0, 0x0005_0000 | getattr(errno, error))
    # Each comparison is put in front, and skips all the rest if it fails.
    for offset, expected in expected_by_offset.items():
        comparison = instruction.pack(jump_if_equal, 0, len(program) // instruction.size, expected)
        program = instruction.pack(load_word, 0, 0, offset) + comparison + program
    program += instruction.pack(give_verdict, 0, 0, 0x7FFF_0000)
    buffer = ctypes.create_string_buffer(program)
    description = struct.pack("HP", len(program) // instruction.size, ctypes.addressof(buffer))
    set_no_new_privileges, set_seccomp, filter_mode = 38, 22, 2
    prctl = ctypes.CDLL(None).prctl
    assert prctl(set_no_new_privileges, 1, 0, 0, 0) == 0
    assert prctl(set_seccomp, filter_mode, description, 0, 0) == 0


def _mount_privately(*commands: Sequence[str]) -> None:
    os.unshare(os.CLONE_NEWNS)
    for arguments in (("--make-rprivate", "/"), *commands):
        subprocess.run(["mount", *arguments], check=True)
    os.chdir(os.getcwd())


def _limit_tasks(count: int) -> None:
    """Become a new user, who gets the working directory and keeps root's access to files."""
    uid = FIRST_UNUSED_UID + os.getpid()
    subprocess.run(["chown", "-R", str(uid), "."], check=True)
    libc = ctypes.CDLL(None)
    set_secure_bits, keep_capabilities, ambient, raise_ambient, read_any_file = 28, 4, 47, 2, 2
    assert libc.prctl(set_secure_bits, keep_capabilities, 0, 0, 0) == 0
    os.setuid(uid)
    mask = 1 << read_any_file
    assert libc.capset(struct.pack("Ii", 0x20080522, 0), struct.pack("6I", mask, mask, mask, 0, 0, 0)) == 0
    assert libc.prctl(ambient, raise_ambient, read_any_file, 0, 0) == 0
    resource.setrlimit(resource.RLIMIT_NPROC, (count, count))


def _apply(name: str, value: str) -> None:
    if name.startswith("AF_"):
        _fail_call("socket", value, getattr(socket, name))
    elif name == "files":
        resource.setrlimit(resource.RLIMIT_NOFILE, (int(value), int(value)))
    elif name == "tasks":
        _limit_tasks(int(value))
    elif name == "proc":
        _mount_privately(("-t", "proc", "-o", f"hidepid=invisible,subset={value}", "proc", "/proc"))
    elif name == "writable":
        shared = [path for path in ("/tmp", "/var/tmp", "/run", "/dev/shm", os.path.expanduser("~")) if path != value]
        _mount_privately(
            *(("-o", "bind,ro", path, path) for path in shared),
            ("--bind", value, value),
            ("-o", "remount,bind,rw", value),
        )
    else:
        for call in GROUPS.get(name, (name,)):
            _fail_call(call, value)


if __name__ == "__main__":
    separator = sys.argv.index("--")
    for restriction in sys.argv[1:separator]:
        _apply(*restriction.split("="))
    os.execvp(sys.argv[separator + 1], sys.argv[separator + 1 :])
