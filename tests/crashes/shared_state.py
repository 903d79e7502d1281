"""Checks the consistency of shared state while nodes are killed, suspended and partitioned.

Run: ``python -m tests.crashes state --nodes 3 --seconds 600``. SIGTERM ends the faults early.

Eight clients read, write, compare-and-set, run transactions and take a lock, and record every call. Meanwhile, faults
hit the leader, a random node or a majority. Each node is a process with default settings, and restarts at once when it
is killed. Partitions need root and the ``ip`` program. If either is missing, nodes are suspended instead.

At the end, all nodes must serve, and ``zmesh.testing.histories`` checks the history. STRONG and QUORUM keys must be
linearizable, and transactions strictly serializable. No acknowledged write may be lost or applied twice, and the lock
may never have two holders. The exit code is 1 if a check fails.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any, Final, Self

from harness.launcher import START_S, Job, SideFailed

from tests.crashes.nodes import CrashingNodes, show
from tests.crashes.state_clients import LEADER, RecordedCall, calls_in, now, steps
from zmesh.testing.histories import (
    UNKNOWN,
    Append,
    CompareAndSet,
    Get,
    Isolation,
    Operation,
    Put,
    ReadList,
    Transaction,
    Verdict,
    check_isolation,
    check_linearizability,
)

# -- a network namespace for each node ---------------------------------------------------------------------------------

# Creating namespaces requires root and the ``ip`` program (Debian: iproute2). If either is missing, all nodes use the
# loopback interface.

PORT: Final = 7650
IP: Final = shutil.which("ip", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


class Namespaces:
    """A context manager that creates a network namespace for each node, and connects them with a bridge.

    All processes in the namespaces must exit before the ``with`` block ends.
    """

    def __init__(self, count: int) -> None:
        self.can_cut = IP is not None and os.geteuid() == 0
        self._switch = f"zs{os.getpid()}"
        self._names = [f"{self._switch}-{number}" for number in range(count)] if self.can_cut else []
        network = "10.97.0" if self.can_cut else "127.97.0"
        self.addresses = [f"tcp://{network}.{number + 1}:{PORT}" for number in range(count)]

    def __enter__(self) -> Self:
        try:
            if self.can_cut:
                _ip("netns", "add", self._switch)
                _ip("-n", self._switch, "link", "add", "bridge0", "type", "bridge", "forward_delay", "0")
                _ip("-n", self._switch, "link", "set", "bridge0", "up")
            for number, name in enumerate(self._names):
                self._attach(number, name)
        except BaseException:
            self._remove()
            raise
        return self

    def _attach(self, number: int, name: str) -> None:
        _ip("netns", "add", name)
        other_end = ("peer", "name", "mesh0", "netns", name)
        _ip("-n", self._switch, "link", "add", f"node{number}", "type", "veth", *other_end)
        _ip("-n", name, "addr", "add", f"10.97.0.{number + 1}/24", "dev", "mesh0")
        for link in ("lo", "mesh0"):
            _ip("-n", name, "link", "set", link, "up")
        self.join(number)

    def __exit__(self, *_: object) -> None:
        self._remove()

    def _remove(self) -> None:
        for name in (self._switch, *self._names) if self.can_cut else ():
            subprocess.run([str(IP), "netns", "delete", name], capture_output=True, timeout=30)

    def inside(self, number: int) -> list[str]:
        """Return the command prefix that runs a program in the node's namespace."""
        return [str(IP), "netns", "exec", self._names[number]] if self.can_cut else []

    def cut(self, number: int) -> None:
        """Silently drop all traffic to and from the node."""
        _ip("-n", self._switch, "link", "set", f"node{number}", "nomaster")

    def join(self, number: int) -> None:
        """Connect the node to the bridge."""
        _ip("-n", self._switch, "link", "set", f"node{number}", "master", "bridge0", "up")


def _ip(*arguments: str) -> None:
    subprocess.run([str(IP), *arguments], check=True, timeout=30)


# -- the node processes and their faults -------------------------------------------------------------------------------

READY_POLL_S: Final = 0.1
# The nodes must recover within this time after the last fault. The limit is generous, in case the machine is busy.
END_S: Final = 180.0


class Nodes(CrashingNodes):
    """The node processes, identified by their numbers. ``keep`` replaces their temporary home directory."""

    def __init__(self, namespaces: Namespaces, keep: Path | None) -> None:
        super().__init__()
        self.home = keep or self.home
        self.count = len(namespaces.addresses)
        self.can_cut = namespaces.can_cut
        self._namespaces = namespaces

    def start_all(self, loop: str) -> None:
        """Start the nodes in order, and wait until the Raft store has a leader and all its voters."""
        job = Job(
            "tests.crashes.state_clients.serve",
            subscribers=self.count,
            loop=loop,
            address=" ".join(self._namespaces.addresses),
        )
        for number, address in enumerate(self._namespaces.addresses):
            self.start(replace(job, number=number, listen=address), self._namespaces.inside(number))
        deadline = time.monotonic() + START_S
        while self.leader() is None:
            if time.monotonic() > deadline:
                raise SideFailed(f"the Raft store has not got all its voters within {START_S:.0f} s")
            time.sleep(READY_POLL_S)

    def leader(self) -> int | None:
        """Return the number of the node that last reported being the leader, if any."""
        path = self.home / LEADER
        return int(path.read_text().removeprefix("node-")) if path.exists() else None

    def cut(self, numbers: Iterable[int]) -> None:
        """Isolate each of the nodes until ``heal`` is called."""
        for number in numbers:
            self._namespaces.cut(number)

    def heal(self) -> None:
        """Resume and reconnect all nodes."""
        self.resume()
        for number in range(self.count) if self.can_cut else ():
            self._namespaces.join(number)

    def tell(self, word: str) -> None:
        """Tell all nodes to start their next phase, and wait until each sends a report that contains ``word``."""
        for process in self.processes:
            process.tell()
        for process in self.processes:
            while word not in process.ask(END_S):
                # Skip other reports, such as the one that a node sends after a restart.
                pass


# -- checking the recorded history -------------------------------------------------------------------------------------


class HistoryChecker:
    """Checks the calls that the clients recorded in one soak test. Times are in microseconds."""

    def __init__(self, home: Path) -> None:
        self.calls = list(calls_in(home))
        self._guarded = list(steps(home / "guarded"))

    def quorum_keys(self) -> list[str]:
        """Return the keys that the clients wrote with QUORUM consistency."""
        return sorted({call.arguments[0] for call in self.calls if call.name == "put" and call.arguments[0][0] == "q"})

    @property
    def answered(self) -> int:
        """The number of calls that got a reply."""
        return sum(call.ended_at is not None for call in self.calls)

    def longest_silence_s(self) -> float:
        """Return the longest time in which no client had a ``put`` acknowledged."""
        ends = sorted(call.ended_at for call in self.calls if call.name == "put" and call.ended_at is not None)
        return max((after - before for before, after in pairwise(ends)), default=0.0) / 1e6

    # -- keys ----------------------------------------------------------------------------------------------------------

    def registers(self, kind: str) -> dict[str, Verdict]:
        """Check the keys for linearizability. ``kind`` is "r" for STRONG keys, or "q" for QUORUM keys.

        The clients switch to new keys every few seconds. Each such round gets its own verdict.
        """
        return {
            number: check_linearizability(operations)
            for number, operations in _by_round(kind, self._register_operations(kind))
        }

    def _register_operations(self, kind: str) -> Iterator[tuple[str, Operation]]:
        written: dict[str, None] = {}
        for call in self.calls:
            if call.name in ("put", "get", "compare_and_set") and call.arguments[0].startswith(kind):
                written[call.arguments[0]] = None
                yield call.arguments[0], _operation(call, _register_call(call), call.result)
        for call in self.calls:
            if call.name == "all" and call.ended_at is not None and kind == "r":
                for key in written:
                    yield key, _operation(call, Get(key), call.result.get(key))

    # -- transactions --------------------------------------------------------------------------------------------------

    def transactions(self) -> dict[str, Verdict]:
        """Check the transactions for strict serializability. Return one verdict for each round of the test."""
        return {
            number: check_isolation(operations, Isolation.STRICT_SERIALIZABLE)
            for number, operations in _by_round("t", self._transaction_operations())
        }

    def _transaction_operations(self) -> Iterator[tuple[str, Operation]]:
        lists: dict[str, None] = {}
        for call in self.calls:
            if call.name == "transact":
                keys, element = call.arguments
                lists |= dict.fromkeys(keys)
                steps: tuple[ReadList | Append, ...] = (
                    *(ReadList(key) for key in keys),
                    *(Append(key, element) for key in keys),
                )
                found = [tuple(text.split()) for text in call.result or ()]
                yield keys[0], _operation(call, Transaction(steps), (*found, None, None))
        for call in self.calls:
            for key in lists if call.name == "all" and call.ended_at is not None else ():
                found = [tuple(call.result.get(key, "").split())]
                yield key, _operation(call, Transaction((ReadList(key),)), tuple(found))

    def appended(self) -> tuple[int, int, int]:
        """Count the appends to lists, and return ``(acknowledged, acknowledged but missing, duplicated)``."""
        report = [(key, call.arguments[1]) for call in self._answered("transact") for key in call.arguments[0]]
        last = self._answered("all")[-1:]
        there = [(key, one) for call in last for key, text in call.result.items() for one in text.split()]
        found = dict.fromkeys(there)
        return len(report), sum(one not in found for one in report), len(there) - len(found)

    def _answered(self, name: str) -> list[RecordedCall]:
        return [call for call in self.calls if call.name == name and call.ended_at is not None]

    # -- locks ---------------------------------------------------------------------------------------------------------

    def holdings(self) -> tuple[int, int, int]:
        """Check the use of the lock, and return three counts: ``(acquisitions, conflicts, rejected fencing tokens)``.

        A conflict means that two holders got the same fencing token, or that a holder acquired the lock while an
        earlier holder still believed that it held the lock.
        """
        held = sorted((call for call in self.calls if call.name == "hold"), key=lambda call: call.arguments[1])
        twice = 0
        relied_until = -inf
        for before, after in pairwise([None, *held]):
            assert after is not None
            is_same = before is not None and before.arguments[1] == after.arguments[1]
            twice += is_same or after.started_at < relied_until
            relied_until = max([relied_until, after.started_at, *after.seen])
        return len(held), twice, sum(call.result == "refused" for call in held)

    def guarded(self) -> tuple[int, int]:
        """Return ``(writes, lost_updates)`` for the counter that clients increment while they hold a lock."""
        before, writes, lost = 0, 0, 0
        for step in self._guarded:
            if step.is_write:
                writes += 1
                lost += step.number != before + 1
                before = step.number
        return writes, lost


def _operation(call: RecordedCall, made: Any, result: Any) -> Operation:
    if call.ended_at is None:
        return Operation(call.client, made, UNKNOWN, call.started_at)
    return Operation(call.client, made, result, call.started_at, call.ended_at)


def _register_call(call: RecordedCall) -> Put | Get | CompareAndSet:
    match call.name:
        case "put":
            return Put(*call.arguments)
        case "get":
            return Get(*call.arguments)
    return CompareAndSet(*call.arguments)


def _by_round(kind: str, operations: Iterable[tuple[str, Operation]]) -> list[tuple[str, list[Operation]]]:
    rounds: dict[str, list[Operation]] = {}
    for key, operation in operations:
        rounds.setdefault(key.removeprefix(kind).split(".")[0], []).append(operation)
    return sorted(rounds.items())


# The values are probabilities in percent.
FAULTS: Final = {
    "SIGKILL of the leader": 20,
    "SIGKILL of any node": 15,
    "SIGKILL of most nodes at once": 10,
    "SIGSTOP of the leader": 15,
    "SIGSTOP of any node": 10,
    "cut of the leader": 15,
    "cut of any node": 5,
    "cut of most nodes": 10,
}
GAP_S: Final = (0.2, 10.0)
# The duration of a suspension or a partition is drawn log-uniformly from this range.
APART_S: Final = (1.0, 15.0)
POLL_S: Final = 0.2
PROGRESS_S: Final = 30.0


class FaultSchedule:
    """Injects random faults until the time is up, or the test is interrupted."""

    def __init__(self, nodes: Nodes, rng: random.Random, seconds: float, log: Path) -> None:
        self._nodes, self._rng, self._log = nodes, rng, log
        self._started = self._told_at = time.monotonic()
        self._until = self._started + seconds
        self.faults: Counter[str] = Counter()
        self.apart_s: Counter[str] = Counter()

    def run(self) -> None:
        """Inject the faults, and then resume and reconnect all nodes."""
        try:
            while self._wait(self._rng.uniform(*GAP_S)):
                (fault,) = self._rng.choices(list(FAULTS), list(FAULTS.values()))
                self._inject(fault)
                self.faults[fault] += 1
        finally:
            self._nodes.heal()

    def _inject(self, fault: str) -> None:
        which, seconds = self._victims(fault), APART_S[0] * (APART_S[1] / APART_S[0]) ** self._rng.random()
        with self._log.open("a") as log:
            log.write(f"{now():.0f} {fault}: {which}, {seconds:.1f} s\n")
        if "KILL" in fault:
            self._nodes.crash(which)
            return
        is_cut = "cut" in fault and self._nodes.can_cut
        (self._nodes.cut if is_cut else self._nodes.suspend)(which)
        self.apart_s["cut off" if is_cut else "stopped"] += seconds
        self._wait(seconds)
        self._nodes.heal()

    def _victims(self, fault: str) -> list[int]:
        count, leader = self._nodes.count, self._nodes.leader()
        if "most" in fault:
            return self._rng.sample(range(count), count // 2 + 1)
        return [leader if "leader" in fault and leader is not None else self._rng.randrange(count)]

    def _wait(self, seconds: float) -> bool:
        """Wait for ``seconds``, and restart any node that exits meanwhile. Return False if the test is over."""
        until = min(time.monotonic() + seconds, self._until)
        while (at := time.monotonic()) < until:
            time.sleep(min(POLL_S, until - at))
            self._nodes.restart_exited()
            if at > self._told_at + PROGRESS_S:
                self._told_at = at
                print(f"{at - self._started:.0f} s: {self.faults.total()} faults", file=sys.stderr, flush=True)
        return until < self._until


def run(options: argparse.Namespace, loop: str) -> int:
    """Inject faults, check the history, and print a report. Return 1 if a guarantee was violated."""
    if options.keep is not None:
        options.keep.mkdir(mode=0o700, parents=True)
    try:
        with Namespaces(options.nodes) as namespaces, Nodes(namespaces, options.keep) as nodes:
            return _soak(nodes, options, loop)
    except SideFailed as error:
        show({"failed": str(error)})
        return 1


def _soak(nodes: Nodes, options: argparse.Namespace, loop: str) -> int:
    nodes.start_all(loop)
    schedule = FaultSchedule(nodes, random.Random(options.seed), options.seconds, nodes.home / "faults")
    started = time.monotonic()
    with contextlib.suppress(KeyboardInterrupt):
        schedule.run()
    elapsed_s = time.monotonic() - started
    nodes.tell("stopped")
    (nodes.home / "quorum-keys").write_text(" ".join(HistoryChecker(nodes.home).quorum_keys()))
    nodes.tell("read")
    nodes.end()
    lines, is_consistent = verdicts(HistoryChecker(nodes.home))
    show(
        {
            "nodes": f"{options.nodes}",
            "seconds of faults": f"{elapsed_s:,.0f}",
            "seed": f"{options.seed}",
            **{fault: f"{schedule.faults[fault]}" for fault in FAULTS},
            **{f"seconds {how}": f"{seconds:,.0f}" for how, seconds in schedule.apart_s.items()},
            "unexpected exits": f"{nodes.unexpected_exits}",
            "peak memory of a process, MB": f"{nodes.peak_kib / 1024:.0f}",
            **lines,
        }
    )
    return int(not is_consistent)


def verdicts(checker: HistoryChecker) -> tuple[dict[str, str], bool]:
    """Return the rows of the report, and whether all guarantees held."""
    appended, missing, doubled = checker.appended()
    held, twice, refused = checker.holdings()
    writes, lost = checker.guarded()
    found = {
        "strong keys are linearizable": checker.registers("r"),
        "quorum keys are linearizable": checker.registers("q"),
        "transactions are strictly serializable": checker.transactions(),
    }
    lines = {
        "calls": f"{len(checker.calls):,}",
        "calls without an answer": f"{len(checker.calls) - checker.answered:,}",
        "longest time without an acknowledged write, s": f"{checker.longest_silence_s():.1f}",
        **{name: summary(rounds) for name, rounds in found.items()},
        "appended by transactions, and acknowledged": f"{appended:,}",
        "appends lost": f"{missing}",
        "appends applied twice": f"{doubled}",
        "times that the lock was held": f"{held:,}",
        "held twice at once": f"{twice}",
        "late holders that the resource refused": f"{refused}",
        "writes to the fenced counter": f"{writes:,}",
        "lost updates of the fenced counter": f"{lost}",
    }
    is_consistent = all(all(rounds.values()) for rounds in found.values())
    return lines, is_consistent and not (missing or doubled or twice or lost)


def summary(rounds: Mapping[str, Verdict]) -> str:
    """Describe the first round that failed, or say how many rounds passed."""
    wrong = [f"round {number}: {verdict}" for number, verdict in rounds.items() if not verdict]
    return f"no: {len(wrong)} of {len(rounds)} rounds; {wrong[0]}" if wrong else f"yes, in {len(rounds)} rounds"
