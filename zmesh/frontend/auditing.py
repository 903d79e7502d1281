"""Records a client's action in the audit log, under the name of the ``zmesh`` command that does the same."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from zmesh.errors import NetworkError, Refused, mask_secrets
from zmesh.frontend.authorization import ClientRights


@dataclass
class PendingEntry:
    """The outcome that is recorded unless the action raises an error."""

    outcome: str = "done"


@contextmanager
def audited(rights: ClientRights, *words: str) -> Iterator[PendingEntry]:
    """Record the command with these words, and the outcome of the ``with`` block. Pass no payloads."""
    entry = PendingEntry()
    try:
        yield entry
    except Refused:
        # A refusal has an entry of its own.
        raise
    except NetworkError as error:
        # The error's text can quote a payload.
        _record(rights, words, "failed", type(error).__name__)
        raise
    except BaseException:
        _record(rights, words, "failed", "interrupted, but it may have taken effect")
        raise
    _record(rights, words, entry.outcome)


def _record(rights: ClientRights, words: tuple[str, ...], outcome: str, reason: str = "") -> None:
    # A client without a token is the command ``zmesh``, which writes its own entry.
    if not rights.name:
        return
    # The imports are deferred, because ``zmesh mcp`` loads this module before the rest of zmesh.
    from zmesh.node.admin.client_commands import ClientCommand
    from zmesh.node.network import node_of

    detail = f"over {rights.frontend}"
    if reason:
        detail += f": {reason}"
    command = ClientCommand(f"token {rights.name}", mask_secrets(" ".join(words)), outcome, detail)
    with suppress(NetworkError):  # The node may have left the mesh.
        node_of(rights.network).auditor.record_client_command(command)
