"""Makes a forked child abandon the tasks of its parent's event loop.

A child that is forked in a coroutine leaves through its copy of ``asyncio.run``, which cancels all tasks and waits for
them. That would run the parent's cleanup code in the child, and might never end: asyncio drops the wake-ups of tasks
after a fork, and the threads for which they wait exist only in the parent.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Collection
from typing import Any
from weakref import WeakSet

from zmesh.base.interpreter.internals import abandon_task, detach_loop, running_loop
from zmesh.base.system import register_at_fork

# Nodes, clients and socket patterns add their event loops here. The program's other loops are left alone.
used_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class _Fork(threading.local):
    """The loop of a forking thread, and the tasks that wait meanwhile. In the child, asyncio reports neither."""

    loop: asyncio.AbstractEventLoop | None = None
    other_tasks: Collection[asyncio.Task[object]] = ()

    def begin(self) -> None:
        loop = running_loop()
        if loop in used_loops:
            self.loop = loop
            self.other_tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]

    def end(self) -> None:
        self.loop = None
        self.other_tasks = ()

    def end_in_child(self) -> None:
        if self.loop is not None:
            _abandon(self.loop, self.other_tasks)
        self.end()


def _abandon(loop: asyncio.AbstractEventLoop, tasks: Collection[asyncio.Task[object]]) -> None:
    from zmesh.base.interpreter.immortal import make_immortal  # It loads ctypes.

    # Finalizing a task would run its ``finally`` blocks.
    make_immortal(tasks)
    for task in tasks:
        abandon_task(task)
    detach_loop(loop)
    loop.set_exception_handler(_raise_only_exits)


def _raise_only_exits(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore the error that asyncio reports for each step of a task in a child, unless it hides a ``sys.exit``.

    The steps are the forking task's last one, and those that were due on uvloop, whose callbacks cannot be cancelled.
    """
    hidden = getattr(context.get("exception"), "__context__", None)
    if isinstance(hidden, SystemExit | KeyboardInterrupt):
        raise hidden


_fork = _Fork()
register_at_fork(before=_fork.begin, after_in_parent=_fork.end, after_in_child=_fork.end_in_child)
