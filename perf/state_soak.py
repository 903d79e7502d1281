"""Shared state while nodes are killed, stopped and cut off. Run: ``python perf/state_soak.py --nodes 3 --seconds 600``.

Each node is a process with the defaults, in a network namespace of its own where root may make one. Eight clients,
spread over them, write and read strong keys and quorums, run transactions, and take a lock; they write down what they
ask and what is answered. Who was killed is started again at once. SIGTERM ends the faults early. At
the end all nodes must serve; then what was written down must be linearizable, nothing that was acknowledged may be
lost, and the lock may never have been held twice. Results: docs/reference/benchmarks.md.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from math import inf
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from harness.runner import START_S, Job, Process, SideFailed, above_zero, at_least, loop_names, play_role, run_script
from harness.soak_clients import LEADER, ROLES, Called, calls_in, now, steps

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

# -- a network namespace for each node, with a cable that can be pulled ------------------------------------------------

# Namespaces need root and the program ``ip`` (Debian: iproute2); without them all nodes are on loopback.
# ``tests/support/namespaces.py`` does the same for tests.

PORT: Final = 7650
IP: Final = shutil.which("ip", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


class Cables:
    """A context manager; processes must have ended when it ends."""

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

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove()

    def _remove(self) -> None:
        for name in (self._switch, *self._names) if self.can_cut else ():
            subprocess.run([str(IP), "netns", "delete", name], capture_output=True, timeout=30)

    def inside(self, number: int) -> list[str]:
        """What a command line begins with that is to run there."""
        return [str(IP), "netns", "exec", self._names[number]] if self.can_cut else []

    def cut(self, number: int) -> None:
        """Nothing passes any more, and no end of the line is told."""
        _ip("-n", self._switch, "link", "set", f"node{number}", "nomaster")

    def join(self, number: int) -> None:
        """Everything passes again."""
        _ip("-n", self._switch, "link", "set", f"node{number}", "master", "bridge0", "up")


def _ip(*arguments: str) -> None:
    subprocess.run([str(IP), *arguments], check=True, timeout=30)


# -- the node processes: killed, stopped, cut off, started again -------------------------------------------------------

READY_POLL_S: Final = 0.1
MOST_ENDED: Final = 10  # by themselves
END_S: Final = 180.0  # that all need to serve again, when machines under test are busy


class Nodes:
    """One process each. All are known by their numbers."""

    def __init__(self, count: int, home: Path, cables: Cables, loop: str) -> None:
        self.count, self.can_cut = count, cables.can_cut
        self.peak_kb = self.ended = 0  # the latter by themselves
        self._home, self._cables = home, cables
        addresses = " ".join(cables.addresses)
        job = Job("soak.state", 0, 0, 0, subscribers=count, loop=loop, home=str(home), address=addresses)
        self._jobs = [replace(job, number=number, listen=cables.addresses[number]) for number in range(count)]
        self._processes: list[Process] = []

    def start(self) -> None:
        """The first makes the mesh, then the others join; all is well when there is a leader with all its voters."""
        for number, job in enumerate(self._jobs):
            self._processes.append(Process(job, self._cables.inside(number)))
            self._processes[number].ask(START_S)
        deadline = time.monotonic() + START_S
        while self.leader() is None:
            if time.monotonic() > deadline:
                raise SideFailed(f"the Raft store has not got all its voters within {START_S:.0f} s")
            time.sleep(READY_POLL_S)

    def leader(self) -> int | None:
        """Who leads, as it has said itself."""
        path = self._home / LEADER
        return int(path.read_text().removeprefix("node-")) if path.exists() else None

    # -- faults --------------------------------------------------------------------------------------------------------

    def kill(self, numbers: Iterable[int]) -> None:
        """End them at once, and start them again with the files that they had."""
        numbers = list(numbers)
        self._look_at_memory()
        for number in numbers:
            self._processes[number].kill()
        for number in numbers:
            self._processes[number].__exit__(None, None, None)
            self._jobs[number] = replace(self._jobs[number], count=self._jobs[number].count + 1)
            self._processes[number] = Process(self._jobs[number], self._cables.inside(number))

    def stop(self, numbers: Iterable[int]) -> None:
        """Let them stand still, until ``go_on``."""
        for number in numbers:
            self._processes[number].signal(signal.SIGSTOP)

    def cut(self, numbers: Iterable[int]) -> None:
        """Let each reach nobody, until ``go_on``."""
        for number in numbers:
            self._cables.cut(number)

    def go_on(self) -> None:
        """Nobody is stopped or cut off any more."""
        for number, process in enumerate(self._processes):
            process.signal(signal.SIGCONT)
            if self.can_cut:
                self._cables.join(number)

    def start_ended(self) -> None:
        """Start again what has ended by itself: it has said why. Raises ``SideFailed`` where that goes on and on."""
        ended = [number for number, process in enumerate(self._processes) if not process.is_running]
        self.ended += len(ended)
        if self.ended > MOST_ENDED:
            raise SideFailed("nodes of the soak end by themselves, again and again")
        self.kill(ended)

    def _look_at_memory(self) -> None:
        for process in self._processes:
            with contextlib.suppress(OSError, StopIteration):
                lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
                line = next(line for line in lines if line.startswith("VmHWM"))
                self.peak_kb = max(self.peak_kb, int(line.split()[1]))

    # -- the end -------------------------------------------------------------------------------------------------------

    def tell(self, word: str) -> None:
        """Let all go on, and wait until all have said ``word``."""
        for process in self._processes:
            process.tell()
        for process in self._processes:
            while word not in process.ask(END_S):
                pass  # that it has joined

    def end(self, *, is_orderly: bool) -> None:
        """Let all close, or kill them."""
        self._look_at_memory()
        for process in self._processes:
            if is_orderly:
                with contextlib.suppress(SideFailed):
                    process.tell()
            else:
                process.kill()
        for process in self._processes:
            process.__exit__(None, None, None)


# -- the verdict on what the clients have seen -------------------------------------------------------------------------


class Judge:
    """Of all that was called in one soak. Times are in microseconds."""

    def __init__(self, home: Path) -> None:
        self.calls = list(calls_in(home))
        self._guarded = list(steps(home / "guarded"))

    def quorum_keys(self) -> list[str]:
        """Those that were written, for whoever reads them again at the end."""
        return sorted({call.arguments[0] for call in self.calls if call.name == "put" and call.arguments[0][0] == "q"})

    @property
    def answered(self) -> int:
        """Calls with an answer."""
        return sum(call.ended_at is not None for call in self.calls)

    def longest_silence_s(self) -> float:
        """The longest time in which no strong write was acknowledged to anybody."""
        ends = sorted(call.ended_at for call in self.calls if call.name == "put" and call.ended_at is not None)
        return max((after - before for before, after in pairwise(ends)), default=0.0) / 1e6

    # -- keys ----------------------------------------------------------------------------------------------------------

    def registers(self, kind: str) -> dict[str, Verdict]:
        """Linearizability of keys that begin with a letter, by round."""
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
        """Whether there is one order of them, which is that of time too, by round."""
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
        """What transactions have appended and been told so; of it what is missing at the end, and what is doubled."""
        said = [(key, call.arguments[1]) for call in self._answered("transact") for key in call.arguments[0]]
        last = self._answered("all")[-1:]
        there = [(key, one) for call in last for key, text in call.result.items() for one in text.split()]
        found = dict.fromkeys(there)
        return len(said), sum(one not in found for one in said), len(there) - len(found)

    def _answered(self, name: str) -> list[Called]:
        return [call for call in self.calls if call.name == name and call.ended_at is not None]

    # -- locks ---------------------------------------------------------------------------------------------------------

    def holdings(self) -> tuple[int, int, int]:
        """How often the lock was held; how often twice at once, by time or by token; how often one was refused."""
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
        """How often the number behind the lock was written, and how often without having seen the write before."""
        before, writes, lost = 0, 0, 0
        for step in self._guarded:
            if step.is_write:
                writes += 1
                lost += step.number != before + 1
                before = step.number
        return writes, lost


def _operation(call: Called, made: Any, result: Any) -> Operation:
    if call.ended_at is None:
        return Operation(call.client, made, UNKNOWN, call.started_at)
    return Operation(call.client, made, result, call.started_at, call.ended_at)


def _register_call(call: Called) -> Put | Get | CompareAndSet:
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


FAULTS: Final = {  # and how often each comes, in a hundred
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
APART_S: Final = (1.0, 15.0)  # stopped or cut off; drawn so that each doubling is as likely
POLL_S: Final = 0.2
PROGRESS_S: Final = 30.0


class Course:
    """What happens when: faults until the time is over, or somebody interrupts."""

    def __init__(self, nodes: Nodes, chance: random.Random, seconds: float, log: Path) -> None:
        self._nodes, self._chance, self._log = nodes, chance, log
        self._started = self._told_at = time.monotonic()
        self._until = self._started + seconds
        self.faults: Counter[str] = Counter()
        self.apart_s: Counter[str] = Counter()

    def run(self) -> None:
        """Return when no more faults shall come, and none is left."""
        try:
            while self._wait(self._chance.uniform(*GAP_S)):
                (fault,) = self._chance.choices(list(FAULTS), list(FAULTS.values()))
                self._inflict(fault)
                self.faults[fault] += 1
        finally:
            self._nodes.go_on()

    def _inflict(self, fault: str) -> None:
        which, seconds = self._victims(fault), APART_S[0] * (APART_S[1] / APART_S[0]) ** self._chance.random()
        with self._log.open("a") as log:
            log.write(f"{now():.0f} {fault}: {which}, {seconds:.1f} s\n")
        if "KILL" in fault:
            self._nodes.kill(which)
            return
        is_cut = "cut" in fault and self._nodes.can_cut
        (self._nodes.cut if is_cut else self._nodes.stop)(which)
        self.apart_s["cut off" if is_cut else "stopped"] += seconds
        self._wait(seconds)
        self._nodes.go_on()

    def _victims(self, fault: str) -> list[int]:
        count, leader = self._nodes.count, self._nodes.leader()
        if "most" in fault:
            return self._chance.sample(range(count), count // 2 + 1)
        return [leader if "leader" in fault and leader is not None else self._chance.randrange(count)]

    def _wait(self, seconds: float) -> bool:
        """Whether the time has passed, and it is not over meanwhile."""
        until = min(time.monotonic() + seconds, self._until)
        while (at := time.monotonic()) < until:
            time.sleep(min(POLL_S, until - at))
            self._nodes.start_ended()
            if at > self._told_at + PROGRESS_S:
                self._told_at = at
                print(f"{at - self._started:.0f} s: {self.faults.total()} faults", file=sys.stderr, flush=True)
        return until < self._until


def soak(options: argparse.Namespace, home: Path) -> int:
    """Let faults happen, look at what is there afterwards, and report. 1 where a promise was broken."""
    with Cables(options.nodes) as cables:
        nodes = Nodes(options.nodes, home, cables, loop_names(options.loop)[0])
        is_orderly = False
        try:
            nodes.start()
            chance = random.Random(options.seed)  # the moments need not be secret
            course = Course(nodes, chance, options.seconds, home / "faults")
            started = time.monotonic()
            with contextlib.suppress(KeyboardInterrupt):
                course.run()
            elapsed_s = time.monotonic() - started
            nodes.tell("stopped")
            (home / "quorum-keys").write_text(" ".join(Judge(home).quorum_keys()))
            nodes.tell("read")
            is_orderly = True
        finally:
            nodes.end(is_orderly=is_orderly)
    lines, is_well = verdicts(Judge(home))
    show(
        {
            "nodes": f"{options.nodes}",
            "seconds of faults": f"{elapsed_s:,.0f}",
            "seed": f"{options.seed}",
            **{fault: f"{course.faults[fault]}" for fault in FAULTS},
            **{f"seconds {how}": f"{seconds:,.0f}" for how, seconds in course.apart_s.items()},
            "processes that ended by themselves": f"{nodes.ended}",
            "most memory of a process, MB": f"{nodes.peak_kb / 1024:.0f}",
            **lines,
        }
    )
    return int(not is_well)


def verdicts(judge: Judge) -> tuple[dict[str, str], bool]:
    """What is to be said of a history, and whether every promise was kept."""
    appended, missing, doubled = judge.appended()
    held, twice, refused = judge.holdings()
    writes, lost = judge.guarded()
    found = {
        "strong keys are linearizable": judge.registers("r"),
        "quorum keys are linearizable": judge.registers("q"),
        "transactions are strictly serializable": judge.transactions(),
    }
    lines = {
        "calls": f"{len(judge.calls):,}",
        "calls without an answer": f"{len(judge.calls) - judge.answered:,}",
        "longest time without an acknowledged write, s": f"{judge.longest_silence_s():.1f}",
        **{name: summary(rounds) for name, rounds in found.items()},
        "appended by transactions, and acknowledged": f"{appended:,}",
        "lost of these": f"{missing}",
        "doubled": f"{doubled}",
        "times that the lock was held": f"{held:,}",
        "held twice at once": f"{twice}",
        "late holders that the resource refused": f"{refused}",
        "writes of the resource behind it": f"{writes:,}",
        "of these over one that was not seen": f"{lost}",
    }
    is_well = all(all(rounds.values()) for rounds in found.values())
    return lines, is_well and not (missing or doubled or twice or lost)


def summary(rounds: Mapping[str, Verdict]) -> str:
    """The first that is wrong, or how many were looked at."""
    wrong = [f"round {number}: {verdict}" for number, verdict in rounds.items() if not verdict]
    return f"no: {len(wrong)} of {len(rounds)} rounds; {wrong[0]}" if wrong else f"yes, in {len(rounds)} rounds"


def show(lines: Mapping[str, str]) -> None:
    """As a table of Markdown."""
    for name, value in lines.items():
        print(f"| {name} | {value} |", flush=True)


def parse(argv: list[str]) -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description="Shared state while nodes are killed, stopped and cut off.")
    parser.add_argument("--nodes", type=at_least(3), default=3, help="processes (default: 3)")
    parser.add_argument("--seconds", type=above_zero, default=600, help="of faults (default: 600)")
    parser.add_argument("--seed", type=int, default=1, help="of the faults (default: 1)")
    parser.add_argument("--loop", choices=["uvloop", "asyncio"], help="the event loop (default: uvloop if installed)")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="a new one, for all files of the nodes")
    return parser.parse_args(argv)


def main(argv: list[str]) -> int:
    """Run the soak, or one of its nodes."""
    if play_role(argv, ROLES):
        return 0
    options = parse(argv)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if options.keep is not None:
            options.keep.mkdir(mode=0o700, parents=True)
            return soak(options, options.keep)
        with tempfile.TemporaryDirectory(prefix="zmesh-soak-") as home:
            return soak(options, Path(home))
    except SideFailed as error:
        print(f"| failed | {error} |", flush=True)
        return 1


if __name__ == "__main__":
    run_script(main)
