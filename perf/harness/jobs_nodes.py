"""Starts the zmesh nodes of one measurement of ``perf/jobs.py``, and sends them commands."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from harness.launcher import RUN_S, UNIX, Group, Job, Process


class Nodes:
    """Nodes of one machine, each in its own process. The first ``voters`` of them are Raft voters."""

    def __init__(self, stack: ExitStack, loop: str, voters: int, others: int, transport: str = UNIX) -> None:
        self._group = stack.enter_context(Group())
        self.job = Job("zmesh.node", loop=loop, home=str(self._group.home), transport=transport)
        self.all = self._group.processes
        for number in range(voters + others):
            self.add(is_voter=number < voters)
        self.leader = self.all[int(order(self.all[-1], f"voters {voters}")["leader"].rpartition("-")[2])]

    def add(self, *, is_voter: bool = False) -> Process:
        node = self._group.start(replace(self.job, number=len(self.all), pattern="voter" if is_voter else ""))
        self.job = self.job.towards(self._group.peer)
        return node

    def cpu_us(self) -> float:
        return self._group.cpu_s() * 1e6


def order(node: Process, words: str) -> dict[str, Any]:
    """Run a command in the node's process, and return the result.

    ``words`` is the name of a method of ``jobs_ours.Commands``, followed by its arguments.
    """
    return node.order(words, 5 * RUN_S)
