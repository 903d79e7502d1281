"""Golden scripts: what a group does and says, line by line, to be read and reviewed
(tests/state/protocol/raft/scripts).

A script is a list of commands, each with what came of it. ``REWRITE_SCRIPTS=1 pytest
tests/state/protocol/raft/test_scripts.py`` rewrites their results; the difference is what is to be reviewed.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, ClassVar

import pytest

from tests.state.protocol.raft.group import DISK, Group
from zmesh.state.protocol.raft.messages import (
    Configuration,
    EntryBatch,
    EntryKind,
    HardState,
    RaftEffect,
    RaftSettings,
    Send,
    SnapshotPoint,
)

SCRIPTS = sorted((Path(__file__).parent / "scripts").glob("*.txt"))


def text_of(value: Any) -> str:
    """Short: a message or an effect by its fields, without the group."""
    if isinstance(value, Configuration):
        parts = (value.voters, value.learners, value.outgoing)
        return "/".join("".join(names) or "-" for names in parts)
    if isinstance(value, EntryBatch):
        is_configuration = value.kind is EntryKind.CONFIGURATION
        said = [text_of(Configuration.from_bytes(p)) if is_configuration else p.decode() for p in value.payloads]
        return f"{value.term}:" + ",".join(text or "no-op" for text in said)
    if isinstance(value, HardState):
        return f"term {value.term} vote {value.vote or '-'}"
    if isinstance(value, SnapshotPoint):
        return f"{value.index}.{value.term} {text_of(value.configuration)}"
    fields = getattr(value, "_fields", None) or getattr(value, "__struct_fields__", None)
    if fields:
        shown = {name: getattr(value, name) for name in fields if name != "group_id"}
        return type(value).__name__ + "".join(f" {name}={text_of(said)}" for name, said in shown.items() if said != ())
    if isinstance(value, tuple):
        return " ".join(map(text_of, value))
    return str(getattr(value, "value", value))


class ScriptedGroup(Group):
    """Writes down what happens."""

    def __init__(self, names: str, **options: Any) -> None:
        self.lines: list[str] = []
        super().__init__(names, **options)

    def do(self, name: str, effects: Iterable[RaftEffect]) -> None:
        effects = list(effects)
        for effect in effects:
            is_sent = isinstance(effect, Send)
            said = f"-> {effect.to} {text_of(effect.message)}" if isinstance(effect, Send) else text_of(effect)
            self.lines.append(f"{name} {said}" if is_sent else f"{name}    {said}")
        super().do(name, effects)


class Script:
    """Carries out commands: a word and its arguments."""

    def __init__(self) -> None:
        self.group = ScriptedGroup("a")

    def run(self, line: str) -> list[str]:
        word, *arguments = line.split()
        self.group.lines = []
        self._words[word](self, *arguments)
        return self.group.lines

    def _group(self, names: str, learners: str = "") -> None:
        settings = RaftSettings(snapshot_entries=3, kept_entries=0)
        self.group = ScriptedGroup(names, learners=learners, settings=settings)

    def _log(self, name: str, term: str, *terms: str) -> None:
        self.group.add(name, term=int(term), terms=map(int, terms))

    def _elect(self, name: str) -> None:
        self.group.elect(name)
        self.group.lines = [f"{name} leads in term {self.group.rafts[name].status(0.0).term}"]

    def _time_out(self, name: str) -> None:
        self.group.time_out(name)

    def _write(self, name: str, *commands: str) -> None:
        self.group.write(name, *commands)

    def _read(self, name: str) -> None:
        self.group.do(name, self.group.rafts[name].read(self.group.now)[1])

    def _change(self, name: str, voters: str, learners: str = "") -> None:
        answer, effects = self.group.rafts[name].change(self.group.now, tuple(voters), tuple(learners))
        self.group.lines.append(answer.value)
        self.group.do(name, effects)

    def _transfer(self, name: str, heir: str) -> None:
        self.group.do(name, self.group.rafts[name].transfer(self.group.now, heir))

    def _lost(self, name: str, peer: str) -> None:
        self.group.do(name, self.group.rafts[name].peer_lost(self.group.now, peer))

    def _cut(self, names: str = "") -> None:
        self.group.cut = dict.fromkeys(names)

    def _deliver(self, names: str = "") -> None:
        """One round: what is under way to these, or to all, and not what follows from it."""
        due = [item for item in self.group.waiting if item[1] != DISK and (not names or item[0] in names)]
        for item in due:
            self.group.step(lambda *what, item=item: what[2] is item[2] and what[0] == item[0])

    def _disk(self, names: str = "") -> None:
        """The writes under way are done."""
        for _ in [item for item in self.group.waiting if item[1] == DISK and (not names or item[0] in names)]:
            self.group.step(lambda to, sender, _: sender == DISK and (not names or to in names))

    def _disk_fails(self, name: str) -> None:
        """The writes under way are not done."""
        group = self.group
        failed = [item for item in group.waiting if (item[0], item[1]) == (name, DISK)]
        group.waiting = [item for item in group.waiting if item not in failed]
        for _, _, write in failed:
            group.do(name, group.rafts[name].persist_failed(group.now, write.token))

    def _settle(self) -> None:
        """Everything under way arrives, and what follows from it; it is not printed."""
        self.group.run()
        self.group.lines = []

    def _snapshot(self, name: str, pieces: str) -> None:
        self.group.snapshot(name, int(pieces))

    _words: ClassVar[dict[str, Callable[..., None]]] = {
        "group": _group,
        "log": _log,
        "elect": _elect,
        "time-out": _time_out,
        "write": _write,
        "read": _read,
        "change": _change,
        "transfer": _transfer,
        "lost": _lost,
        "cut": _cut,
        "deliver": _deliver,
        "disk": _disk,
        "disk-fails": _disk_fails,
        "settle": _settle,
        "snapshot": _snapshot,
    }


def played(text: str) -> str:
    """The script again, with what comes of its commands now: their lines begin with a blank."""
    script = Script()
    lines = []
    for line in text.splitlines():
        if line.startswith("  "):
            continue
        lines.append(line)
        if line and not line.startswith("#"):
            lines += [f"  {said}" for said in script.run(line)]
    return "\n".join(lines) + "\n"


def test_there_are_scripts() -> None:
    assert len(SCRIPTS) >= 7


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_a_script_plays_as_it_was_written(path: Path) -> None:
    before = path.read_text(encoding="utf-8")
    now = played(before)
    if os.environ.get("REWRITE_SCRIPTS"):
        path.write_text(now, encoding="utf-8")
        return
    assert now == before
