"""A griffe extension that prepares the source for mkdocstrings, which renders ``docs/reference/api``.

It documents each field by the comment above or beside it, shows defaults by value instead of by the name of a private
constant, and hides what only zmesh itself uses.
"""

from __future__ import annotations

import enum
import importlib
import re
import tokenize
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final

import griffe

# Classes that users do not instantiate: their constructors are not part of the API.
NO_CONSTRUCTOR: Final = (
    "AsyncRegistry BlockingJobs BlockingRegistry NamedRemote Remote RemoteStream "
    "BlockingClient BlockingJob BlockingNamedRemote BlockingRemote BlockingRemoteStream Job Jobs "
    "Agent Authority BlockingHandle BlockingService BroadcastSigner Clock Coordination CoroutineProcess Disk DiskFile "
    "Document Election Host Identity IdentityLock JoinRequest KeyedAgents LineBox Listener Lock NamedListener Place "
    "Registry Rulings Shared Singleton State StatementSigner StoppableHandle Stream StrongValue Transaction "
    "WebAuthority"
)
# Members without an underscore that other modules of zmesh use, and users do not.
INTERNAL: Final[Mapping[str, str]] = {
    "Agent": "queues plain_route forget_routes forget_route",
    "Authority": "inventory_records",
    "Coordination": "rest leave renumbered resume unfinished",
    "CoroutineProcess": "loop bury next_deadline",
    "DeadLetter": "message",
    "Disk": "fail_sometimes make_room sync",
    "DiskFile": "inode",
    "Host": "armed arm hold finish_input count_spin inbox run links number chance sent sent_bytes received streams "
    "is_open has_power busy_s cost_s program newer changed_at start_again identity address name incarnation",
    "NamedCall": "send throw close",
    "InvalidArguments": "is_of_call",
    "NetworkConfig": "found_elsewhere",
    "Process": "bury",
    "Singleton": "begin pause known is_offered nodes_changed",
    "StoredDeadLetters": "inbox",
    "KeyedAgents": "answer begin close leave_within nodes_changed owned rename rest",
    "MachineProcess": "bury next_deadline",
    "Registry": "table names records_up address_of home_of incarnation_of is_alive check_alive capable "
    "is_offered queues_of members is_there distance_to forget_agents forget close "
    "has_met_nobody certificate_of agents_of",
    "Retention": "new_records",
    "Rulings": "policy digest data objection evidence_against signed ruling_on next_number merge store note_members "
    "history read_policy role_changes",
    "Simulation": "injector",
    "Statistics": "frozen",
    "StoredNode": "identity",
    "Stream": "is_lasting drop",
    "Transaction": "commit is_current",
    "World": "queue next_order trace graveyard",
}


class PublicApi(griffe.Extension):
    """See the module's docstring."""

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Document a field, and show its default."""
        if attr.docstring is None and (comment := _comment_of(attr)):
            attr.docstring = griffe.Docstring(comment, parent=attr)
        if isinstance(attr.annotation, griffe.ExprSubscript) and str(attr.annotation.left) == "Annotated":
            attr.annotation = next(iter(attr.annotation.slice.iterate(flat=False)))  # type: ignore[union-attr]  # a tuple
        is_set_in_init = "instance-attribute" in attr.labels and "class-attribute" not in attr.labels
        attr.value = None if is_set_in_init else _resolved(attr.value, attr.module)

    def on_function_instance(self, *, func: griffe.Function, **_: Any) -> None:
        """Show the defaults of a function."""
        for parameter in func.parameters:
            parameter.default = _resolved(parameter.default, func.module)

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Hide internal members."""
        hidden = INTERNAL.get(cls.name, "").split()
        if cls.name in NO_CONSTRUCTOR.split():
            hidden.append("__init__")
        for name in hidden:
            cls.members.pop(name, None)

    def on_attribute(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Drop labels that say nothing to a user."""
        attr.labels -= {"class-attribute", "instance-attribute"}


@cache
def _comments(file: Path) -> dict[int, tuple[str, bool]]:
    """The comments of a file by line number, and whether each is alone on its line."""
    with file.open("rb") as source:
        return {
            token.start[0]: (token.string.lstrip("# "), not token.line[: token.start[1]].strip())
            for token in tokenize.tokenize(source.readline)
            if token.type == tokenize.COMMENT
        }


def _comment_of(attribute: griffe.Attribute) -> str:
    """The comments above and beside a field."""
    if not isinstance(attribute.filepath, Path) or attribute.lineno is None or attribute.endlineno is None:
        return ""
    comments = _comments(attribute.filepath)
    above: list[str] = []
    line = attribute.lineno - 1
    while line in comments and comments[line][1]:
        above.insert(0, comments[line][0])
        line -= 1
    beside = [comments[at][0] for at in range(attribute.lineno, attribute.endlineno + 1) if at in comments]
    is_heading = bool(above) and (above[-1].endswith(":") or (bool(beside) and not above[-1].endswith(".")))
    if is_heading:  # of several fields
        above = []
    text = re.sub(r"(type: ignore|noqa)\S*( -- .*|$)", "", " ".join([*above, *beside])).strip()
    return text[:1].upper() + text[1:] if re.match(r"[a-z]+\b(?![_.(])", text) else text


def _resolved(default: str | griffe.Expr | None, module: griffe.Module) -> str | griffe.Expr | None:
    """The value of a default that the source gives as a constant, or wraps as ``NetworkConfig`` does."""
    if isinstance(default, griffe.ExprCall) and str(default.function) == "_unless_set":
        default = default.arguments[0]
    if not (isinstance(default, griffe.ExprName) and default.name.isupper()):
        return default
    value = getattr(importlib.import_module(module.path), default.name, default)
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, Path):
        return repr(str(value))
    return repr(value) if isinstance(value, int | float | str | bytes | tuple) else default
