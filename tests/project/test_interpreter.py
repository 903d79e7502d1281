"""Only ``zmesh/base/interpreter`` patches Python, uses the private names of asyncio, or looks into frames."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
PATCHES = (
    r"^\s*{owner}(?:\.\w+)+ = ",
    r"\b(?:setattr|delattr)\({owner}[,.]",
    r"\bvars\({owner}\)(?:\[.*\] = |\.update)",
    r"\bgetattr\({owner}, \"__dict__\"",
    r"\.set_task_factory\(",
    r"\.__(?:get|set|del)attr\w*__ = ",
)
PRIVATE_NAMES = (
    r"\basyncio(?:\.\w+)*\._[a-z]",
    r"^\s*from asyncio[\w.]* import .*\b_\w",
    r"\b(?:import|from) (?:_asyncio|dis)\b",
    r"\b(?:get|has)attr\((?:asyncio|\w*(?:task|loop|future))[\w.]*, \"_[a-z]",
    r"(?:task|loop|future)\._[a-z]",
    r"\b(?:_fut_waiter|_GatheringFuture|_asyncio_future_blocking|_must_cancel|_wrap_awaitable)\b",
    r"\basyncio\.\w+\.__code__",
)
# Showing a frame's name in a formatted string decides nothing, so that is allowed.
FRAMES = (
    r"\b(?:f_locals|getargvalues|getcoroutinelocals|getgeneratorlocals)\b",
    r"\bf_code\.co_(?:qual)?name\b(?!\})",
    r"\bco_(?:qual)?name\)?(?: [=!]= | in | not in |\.\w+with\()",
    r" [=!]= [\w.]+\.co_(?:qual)?name\b",
)
# These quick searches spare most lines the slow ones.
HINTS = {
    PATCHES: r"\.\w+ = |attr\(|vars\(|task_factory",
    PRIVATE_NAMES: r"asyncio|dis\b|[tpek]\._|[ .\"]_[fGmw]|attr\(",
    FRAMES: r"locals|\.co_|getargvalues",
}


def matches(patterns: tuple[str, ...], source: str) -> list[str]:
    """The lines that match. A patch's owner is an event loop, or what the file imports from the standard library."""
    imports = re.findall(r"^\s*(?:from (\w+)[\w.]* import (.+)|import (\w+))", source, re.MULTILINE)
    names = {
        name
        for package, listed, module in imports
        if (package or module) in sys.stdlib_module_names
        for name in re.findall(r"\w+", listed or module)
    }
    owner = "|".join([*names, r"(?:self\.)?_?loop"])
    pattern = re.compile("|".join(patterns).replace("{owner}", f"(?:{owner})"))
    lines = filter(re.compile(HINTS[patterns]).search, source.splitlines())
    return [line.strip() for line in lines if pattern.search(line)]


def found_outside(module: str, patterns: tuple[str, ...]) -> dict[str, list[str]]:
    paths = [path for top in ("zmesh", "tools", "patterns") for path in sorted((ROOT / top).rglob("*.py"))]
    found = {path.relative_to(ROOT).as_posix(): matches(patterns, path.read_text(encoding="utf-8")) for path in paths}
    assert found.pop(f"zmesh/base/interpreter/{module}")
    return {name: lines for name, lines in found.items() if lines}


def test_one_module_has_all_patches() -> None:
    found = found_outside("patches.py", PATCHES)
    # These lines open a standard stream that the program's parent has closed.
    lines = found.pop("tools/framework/console.py")
    assert [line[:18] for line in lines] == ["setattr(sys, name,", 'setattr(sys, f"__{']
    assert found == {}


def test_one_module_uses_private_names_of_asyncio() -> None:
    assert found_outside("internals.py", PRIVATE_NAMES) == {}


def test_one_module_decides_by_the_names_and_local_variables_of_frames() -> None:
    assert {name: len(lines) for name, lines in found_outside("internals.py", FRAMES).items()} == {
        "zmesh/base/interpreter/stacks.py": 1,  # It is part of the same package.
        "zmesh/base/lazy.py": 1,  # It looks for "<module>", and must not load asyncio.
        "zmesh/base/process/loop.py": 2,  # It names the called method in an error message.
        "zmesh/functions/jobs/replay/classes.py": 1,  # It compares the names of the user's own functions.
        "tools/hang_watchdog.py": 1,  # It reads a label, which is a name that zmesh has given to a frame.
    }


@pytest.mark.parametrize(
    ("patterns", "source"),
    [
        (PATCHES, "import logging\nlogging.Logger.handle = handle"),
        (PATCHES, "from threading import Thread\nThread.start = start"),
        (PATCHES, "import os\nsetattr(os, name, wrapper)"),
        (PATCHES, "self._loop.call_soon = self._call_soon"),
        (PATCHES, "vars(loop).update(time=clock)"),
        (PATCHES, "cls.__setattr__ = assign"),
        (FRAMES, 'frame.f_locals.get("self")'),
        (FRAMES, "TIMERS.get(frame.f_code.co_name)"),
        (FRAMES, 'code.co_qualname.startswith("Event.")'),
        (FRAMES, '"sleep" == code.co_name'),
        (PRIVATE_NAMES, "from asyncio.tasks import _current_tasks"),
        (PRIVATE_NAMES, "asyncio.events._get_running_loop()"),
        (PRIVATE_NAMES, "len(self._loop._ready)"),
        (PRIVATE_NAMES, 'getattr(task, "_coro", None)'),
    ],
)
def test_new_patch_or_private_name_is_noticed(patterns: tuple[str, ...], source: str) -> None:
    assert matches(patterns, source) == source.splitlines()[-1:]
