"""Keeps secrets out of the command line of ``zmesh-node``, which every user of the machine can list with ``ps``.

The options that hold a secret are moved to their environment variables, which other users cannot read. The process then
executes its command line again without them. That happens before the slow imports, so this module must stay quick to
import.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from zmesh.tools.hash_seed import is_script_of

JOIN_VARIABLE: Final = "ZMESH_JOIN"
# For each option, its variable, and the text by which a value shows that it has a secret. A URL has its password or
# token before an "@".
SECRET_OPTIONS: Final = {
    "--join": (JOIN_VARIABLE, "zmesh1."),
    "--discover": ("ZMESH_DISCOVER", "@"),
    "--strong": ("ZMESH_STRONG", "@"),
}
# This option may be repeated. Of any other, the last value counts.
LIST_OPTION: Final = "--discover"


def restart_without_secret_options() -> None:
    """Move the secrets of the command line to the environment, and restart the process.

    The function returns if there are none. It also returns on Windows, where a process cannot replace itself, and where
    only administrators can read the command lines of other users.
    """
    arguments = sys.argv[1:]
    kept, variables = split_secret_options(arguments)
    # A program that has changed ``sys.argv`` would not get the same arguments after a restart.
    if not variables or sys.orig_argv[-len(arguments) :] != arguments:
        return
    # The launcher is the interpreter, its options, and the script or module.
    launcher = sys.orig_argv[: -len(arguments)]
    os.environ.update(variables)
    sys.argv[1:] = kept
    sys.orig_argv[:] = [*launcher, *kept]
    if sys.platform == "win32":
        return
    command = [sys.executable, *launcher[1:]]
    if is_script_of(command[-1], " ".join(command[:-1])):
        # Execute the script directly, so that the process keeps the name by which ps and pkill know it.
        command = command[-1:]
    with suppress(OSError):
        os.execv(command[0], [*command, *kept])


def split_secret_options(arguments: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the arguments without the options that have secrets, and the variables that replace those options."""
    kept = list(arguments)
    variables = {}
    for flag, (variable, sign_of_secret) in SECRET_OPTIONS.items():
        others, values = _split_option(kept, flag)
        has_secret = any(sign_of_secret in value for value in values)
        # A blank value stays for the parser to refuse, because a blank variable would count as unset.
        if has_secret and all(value.strip() for value in values):
            kept = others
            variables[variable] = ",".join(values) if flag == LIST_OPTION else values[-1]
    return kept, variables


def _split_option(arguments: Sequence[str], flag: str) -> tuple[list[str], list[str]]:
    """Return the arguments without each use of an option, and the option's values."""
    others = []
    values = []
    remaining = iter(arguments)
    for word in remaining:
        if word == flag:
            value = next(remaining, "")
            # As for argparse, a word with a leading dash is the next option, so the value is missing.
            values.append("" if value.startswith("-") else value)
        elif word.startswith(f"{flag}="):
            values.append(word.removeprefix(f"{flag}="))
        else:
            others.append(word)
    return others, values


def remove_join_string_from_environment() -> None:
    """Keep the join string from the user's code and from child processes, which use the machine's keys instead."""
    # A blank variable stays, because it forbids creating a mesh.
    if os.environ.get(JOIN_VARIABLE, "").strip():
        del os.environ[JOIN_VARIABLE]
