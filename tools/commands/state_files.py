"""The commands that work on the files of stopped nodes: copies of the shared state, and encryption."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

import zmesh
from zmesh.base.config import user_path
from zmesh.base.model import is_store_node, show_count
from zmesh.errors import UsageError
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.options import SWITCH, Argument, ClientSettings, disk_command, keystore_of
from zmesh.tools.framework.output import damage_reports

if TYPE_CHECKING:
    from zmesh.security.node_identities import StateFiles


# ``state backup`` and ``state restore`` share these arguments.
BACKUP_ARGUMENTS = (
    Argument("file", "the backup file", "FILE", user_path),
    Argument("--node", "the stopped node (default: the only one on this machine)", "NAME"),
    Argument(
        "--strong",
        "back up or restore the Raft store instead; restore it only if a majority of its voters is permanently lost",
        options=SWITCH | {"dest": "is_strong"},
    ),
)


@disk_command("state backup", "back up a stopped node's shared state to a new file", *BACKUP_ARGUMENTS)
def back_up(settings: ClientSettings, file: Path, node: str | None, is_strong: bool) -> list[Report]:
    name, files = _files_of(settings, node, is_strong=is_strong)
    if is_strong:
        path = files.strong
        what = "Raft store"
        losses = zmesh.back_up_strong_state(files.strong, file)
    else:
        path = files.weak
        what = "shared state"
        losses = zmesh.back_up_state(files.weak, file)
    copied = Report("backed_up", [f"copied the {what} of {name} to {file}"], {"node_id": name, "file": str(file)})
    return [*damage_reports(losses, path), copied]


@disk_command("state restore", "restore a stopped node's shared state from a backup", *BACKUP_ARGUMENTS)
def restore(settings: ClientSettings, file: Path, node: str | None, is_strong: bool) -> list[Report]:
    name, files = _files_of(settings, node, is_strong=is_strong)
    if is_strong:
        replaced = zmesh.restore_strong_state(file, files.strong, name)
        lines = [f"{name} will start the Raft store from {file}: first remove strong.sqlite on all other nodes"]
    else:
        replaced = zmesh.restore_state(file, files.weak)
        lines = [f"{name} now has the shared state of {file}, and will get later changes from other nodes"]
    if replaced is not None:
        lines.append(f"the node's previous state was moved to {replaced}")
    fields = {"node_id": name, "file": str(file), "replaced": None if replaced is None else str(replaced)}
    return [Report("restored", lines, fields)]


def _files_of(settings: ClientSettings, name: str | None, *, is_strong: bool) -> tuple[str, StateFiles]:
    """The stopped node that the user means, and its files. Raises ``UsageError``."""
    config = settings.network_config()
    keystore = keystore_of(config)
    files = keystore.state_files()
    if name is None:
        # A store node exists only to run a Raft replica, so it is a candidate only if it has a Raft file.
        files = {owner: paths for owner, paths in files.items() if not is_store_node(owner) or paths.strong.exists()}
        if len(files) > 1:
            raise UsageError(f"there are several nodes on this machine: choose one with --node, {' or '.join(files)}")
        name = next(iter(files), "")
    if name not in files:
        raise UsageError(f"there is no node {name!r} on this machine (--node; known: {', '.join(files) or 'none'})")
    for node in keystore.running():
        if node.node_id == name or (is_strong and _may_run_replica(node.node_id, name)):
            raise UsageError(f"the node {node.node_id!r} is running (process {node.pid}): stop it first")
    return name, files[name]


def _may_run_replica(node_id: str, owner: str) -> bool:
    """Whether the two nodes share a machine, so that ``node_id`` may have the Raft replica of ``owner`` open."""
    # A node's name is either MACHINE or MACHINE/PROCESS.
    return node_id.partition("/")[0] == owner.partition("/")[0]


@disk_command("encrypt", "turn on encryption at rest for this machine; its nodes must be stopped")
def encrypt(settings: ClientSettings) -> list[Report]:
    config = settings.network_config()
    result = keystore_of(config).encrypt()
    lines = [
        f"encrypted {show_count(len(result.files), 'file')} and the audit log; new data will be encrypted too",
        f"the key is in {result.key_file}: the data cannot be read without it, so keep a copy elsewhere",
        *(f"this file is not encrypted, so delete it manually: {path_left}" for path_left in result.remaining),
    ]
    return [Report("encrypted", lines, msgspec.to_builtins(result))]
