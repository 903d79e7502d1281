"""Starts the zmesh nodes of one measurement of ``perf/jobs.py``, and sends them commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from harness.launcher import RUN_S, UNIX, Group, Job, Process


class Nodes(Group):
    """Nodes of one machine, each in its own process."""

    def __init__(self, loop: str, transport: str) -> None:
        super().__init__(ends_by_kill=True)
        self.job = Job("jobs_ours.node", loop=loop, transport=transport)
        self.leader: Process

    def add(self, *, is_voter: bool = False) -> Process:
        return self.start(replace(self.job, number=len(self.processes), pattern="voter" if is_voter else ""))

    def run(self, *commands: str) -> float:
        """Run the commands in the last node. Return the CPU time that all nodes used meanwhile, in microseconds."""
        before_s = self.cpu_s()
        for words in commands:
            order(self.processes[-1], words)
        return (self.cpu_s() - before_s) * 1e6


@contextmanager
def started(loop: str, voters: int, others: int, transport: str = UNIX) -> Iterator[Nodes]:
    """Start Raft voters and then other nodes, and wait until the Raft group is complete."""
    with Nodes(loop, transport) as nodes:
        for number in range(voters + others):
            nodes.add(is_voter=number < voters)
        leader = order(nodes.processes[-1], f"voters {voters}")["leader"]
        nodes.leader = nodes.processes[int(leader.rpartition("-")[2])]
        yield nodes


def order(node: Process, words: str) -> dict[str, Any]:
    """Run a command in the node's process, and return the result.

    ``words`` is the name of a method of ``jobs_ours.Commands``, followed by its arguments.
    """
    return node.order(words, 5 * RUN_S)
