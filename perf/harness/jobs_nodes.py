"""Starts the zmesh nodes of one measurement of ``perf/jobs.py``, and sends them commands."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from tempfile import TemporaryDirectory
from typing import Any

from harness.runner import RUN_S, UNIX, Job, Process


class Nodes:
    """Nodes of one machine, each in its own process. The first ``voters`` of them are Raft voters."""

    def __init__(self, stack: ExitStack, loop: str, voters: int, others: int, transport: str = UNIX) -> None:
        home = stack.enter_context(TemporaryDirectory(prefix="zmesh-"))
        self.job = Job("zmesh.node", 0, 0, 0, loop=loop, home=home, transport=transport)
        self.all: list[Process] = []
        self._stack = stack
        for number in range(voters + others):
            self.add(is_voter=number < voters)
        self.leader = self.all[int(order(self.all[-1], f"voters {voters}")["leader"].rpartition("-")[2])]

    def add(self, *, is_voter: bool = False) -> Process:
        job = replace(self.job, number=len(self.all), pattern="voter" if is_voter else "")
        node = self._stack.enter_context(Process(job))
        self.all.append(node)
        self.job = self.job.towards(node.ask())
        return node

    def cpu_us(self) -> float:
        return float(sum(order(node, "usage")["cpu_us"] for node in self.all))


def order(node: Process, words: str) -> dict[str, Any]:
    """Run a command in the node's process, and return the result.

    ``words`` is the name of a method of ``jobs_ours.Commands``, followed by its arguments.
    """
    node.tell(words)
    return node.ask(5 * RUN_S)
