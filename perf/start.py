"""Measures the startup time of a plain node, of ``zmesh --version``, and of small programs that call a running node.

Run: ``python perf/start.py``.

The case ``node`` runs ``zmesh-node`` alone until it prints its banner, and also measures its resident memory.
The case ``bare`` is Python alone, ``hello`` joins with an ``AgentNetwork``, and ``connect`` uses ``zmesh.connect()``.
``answer_s`` is the time until a program's first line of output, and ``end_s`` until its exit. Each round runs every
case once, and a time is compared only with others from the same round.

``--against`` names another checkout of zmesh, and measures ``node`` and ``hello`` with that version too. All nodes use
the default settings, unless ``ZMESH_*`` variables override them.

``--directories 1000`` instead measures a start beside the directories of old jobs, and beside unused state:

- ``spent/N``: N directories whose state was merged, and ``spent journals/N`` with empty journals too. The case
  ``no directories`` is the same program without them.
- ``killed/N``: a fiftieth and a twentieth as many, which must all be merged. ``killed/N again`` is the next start.
- ``stateless``: a program that uses no state, beside 40 MB of it. ``stateless alone`` has an empty home.

``--stopped`` measures instead what a machine's stopped nodes cost, with a program that increments a counter:

- ``settled``: three stopped nodes have state and journals, but nothing to hand over. ``--against`` applies here too.
- ``stranded``: only a stopped node has the counter's last value. ``recovered`` is the start after that.
- ``outbox/N`` and ``inbox/N``: a stopped node has N durable messages of 1 KiB. ``peak_mb`` is the peak memory of a
  program that runs beside it, and ``drained_peak_mb`` the peak after that program has handled the messages.

``--agents 10000`` instead measures the CPU time per agent, of both nodes together, to register that many agents with
fixed ids and to handle a first durable message for each. It also measures a tenth and a hundredth of them, and
``--against`` applies here too. The messages come from the agents' ``own`` node, from ``another`` one of their machine,
or are ``moved`` from a stopped node's inbox.

``--programs 1000`` instead runs that many short programs, four at a time, and counts the node directories afterwards.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from harness import runner
from harness.launcher import SideFailed
from harness.programs import HERE, Samples, first_line, number_from, running_node, start_python, workplace
from harness.runner import Measured, checkout, run_script, spread, verdict, write_json
from harness.usage import memory_kib

NODE = "import sys; from zmesh.tools.start import zmesh_node; sys.exit(zmesh_node())"
BARE = "print('python')"
VERSION = "import sys; from zmesh.tools.start import zmesh; sys.argv[1:] = ['--version']; sys.exit(zmesh())"
HELLO = """
import zmesh

async def main():
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent()
        answer = await agent.request(zmesh.Capability("echo"), b"hello")
        print(answer.payload.decode(), "from", answer.sender_node)

zmesh.run(main())
"""
FIRST_MESSAGES = """
import asyncio, sys, time, zmesh

async def send_to_each(sender, agent_ids):
    receipts = await asyncio.gather(*(sender.send(each, b"", durable=True) for each in agent_ids))
    await asyncio.gather(*(receipt.delivered() for receipt in receipts))

async def main(case, agent_ids):
    async with zmesh.AgentNetwork() as network, zmesh.AgentNetwork() as other:
        for each in network, other:
            await each.dead_letters()  # This creates the journal.
        if case == "moved":
            agents = [await other.register_agent(each) for each in agent_ids]
            await send_to_each(agents[0], agent_ids)
        if case != "another":
            await other.leave_network()
        handled = asyncio.Queue()
        began = time.process_time()
        agents = [await network.register_agent(each, handler=handled.put_nowait) for each in agent_ids]
        if case != "moved":
            await send_to_each(agents[0] if case == "own" else await other.register_agent(1), agent_ids)
        for _ in agent_ids:
            await handled.get()
        print(1e6 * (time.process_time() - began) / len(agent_ids))

zmesh.run(main(sys.argv[1], range(2, 2 + int(sys.argv[2]))))
"""
CONNECT = """
import zmesh

print(zmesh.connect().remote("shout")(text="hello"))
"""
SHOUT = """
import zmesh

@zmesh.function
def shout(text: str) -> str:
    return text.upper()
"""
COUNT = """
import zmesh

async def main():
    async with zmesh.AgentNetwork() as network:
        visits = network.state.counter("visits")
        await visits.add()
        print(await visits.value())

zmesh.run(main())
"""
# The nodes stop in the order of their starts, so the last value stays with a name that the next program does not get.
STRAND = """
import sys, zmesh

async def main():
    networks = [zmesh.AgentNetwork() for _ in range(int(sys.argv[1]))]
    for network in networks:
        await network.join_network()
    for network in networks:
        agent = await network.register_agent(handler=lambda message: None)
        await (await agent.send(agent.agent_id, b"", durable=True)).handled()
        visits = network.state.counter("visits")
        await visits.add()
        count = await visits.value()
        await network.leave_network()
    print(count)

zmesh.run(main())
"""
FILL = """
import asyncio, sys, zmesh

async def main(is_inbox, count):
    async with zmesh.AgentNetwork() as first, zmesh.AgentNetwork() as second:
        sender = await (first if is_inbox else second).register_agent(1)
        if is_inbox:
            await second.register_agent(2)
        for sent in range(0, count, 500):
            sends = [sender.send(2, bytes(1024), durable=True) for _ in range(min(500, count - sent))]
            receipts = await asyncio.gather(*sends)
            if is_inbox:
                await receipts[-1].delivered()
        await first.leave_network()
    print(count)

zmesh.run(main(sys.argv[1] == "inbox", int(sys.argv[2])))
"""
DRAIN = """
import asyncio, sys, zmesh

async def main(count):
    async with zmesh.AgentNetwork() as network:
        print(0)
        await asyncio.to_thread(input)
        agent = await network.register_agent(2)
        for _ in range(count):
            await anext(agent)
        print(count)
        await asyncio.to_thread(input)

zmesh.run(main(int(sys.argv[1])))
"""
# Each job gets the files of the first node, and is marked as merged by that node.
OLD_JOBS = """
import json, pathlib, shutil, sys, time, zmesh
from zmesh.security.keystore import Keystore

async def main(count, kind):
    async with zmesh.AgentNetwork() as network:
        await network.state.counter("visits").add()
        if kind == "spent journals":
            await network.dead_letters()  # This creates the journal.
        first = network.node_id
        keystore = Keystore(network.config.home, network.config.mesh_name)
    files = list(keystore.state_files()[first].weak.parent.glob("*.sqlite"))
    for number in range(count):
        claim = keystore.claim(f"job-{number}", client=False, now_ms=time.time_ns() // 10**6)
        directory = claim.journal.parent
        for path in files:
            shutil.copy(path, directory)
        if kind != "killed":
            mark = directory / "merged.json"
            mark.touch(0o600)
            mark.write_text(json.dumps({"incarnation": claim.incarnation, "merged_by": first}))
        claim.release()
    print(count)

zmesh.run(main(int(sys.argv[1]), sys.argv[2]))
"""
INDEX = """
import os, zmesh

async def main():
    async with zmesh.AgentNetwork(node_id="indexer") as network:
        for number in range(160):
            await network.state.put(f"index/{number}", os.urandom(256 * 1024))
    print(number)

zmesh.run(main())
"""
STATELESS = """
import os, zmesh

async def main():
    async with zmesh.AgentNetwork(node_id=f"ping-{os.getpid()}") as network:
        await network.register_agent(1)
        print(1)

zmesh.run(main())
"""

PROGRAMS = {"bare": BARE, "--version": VERSION, "hello": HELLO, "connect": CONNECT}
# Each goal limits the ratio of a metric in two cases.
GOALS = (
    ("ready_s", "node", "node, against", 0.6),
    ("answer_s", "--version", "bare", 3.0),
    ("answer_s", "hello", "hello, against", 0.6),
    ("answer_s", "connect", "hello, against", 0.6),
    ("ready_s", "settled node", "settled node, against", 1.05),
    ("answer_s", "settled", "settled, against", 1.05),
)
# A node's memory is read this long after its banner, so that it includes what the node loads in the background.
SETTLING_S = 1.5
PROGRAMS_AT_ONCE = 4
# A start beside spent directories may take this much longer than one without them.
SPENT_GOAL = 1.2
# Descriptors, threads and memory are sampled at this interval.
SAMPLE_S = 0.01
# Each run of the case ``stranded`` needs its own preparation, and its result is far above the noise.
MAX_STRANDED_RUNS = 5
TIMEOUT_S = 120.0


Start = Callable[..., subprocess.Popen[str]]


def _python_of(checkout: Path, stack: ExitStack) -> Start:
    """Return a function that starts Python with this checkout of zmesh, and with a home directory of its own."""
    return partial(start_python, workplace(stack, shout=SHOUT), {"PYTHONPATH": str(checkout)})


def _measure_node(start: Start, settling_s: float = SETTLING_S) -> Measured:
    began = time.perf_counter()
    with start("-c", NODE) as node:
        try:
            if not first_line(node):
                raise SideFailed("a node did not start")
            ready_s = time.perf_counter() - began
            time.sleep(settling_s)
            return {"ready_s": ready_s, "resident_mb": memory_kib(node.pid, "VmRSS") / 1024}
        finally:
            node.terminate()
            node.communicate()


def _measure_program(start: Start, program: str, expected: int | None = None) -> Measured:
    began = time.perf_counter()
    with start("-c", program) as process:
        line = first_line(process)
        answer_s = time.perf_counter() - began
        _, status, usage = os.wait4(process.pid, 0)
    if status or not line:
        raise SideFailed(f"this program has failed: {program}")
    if expected is not None and int(line) != expected:
        raise SideFailed(f"a program has counted {int(line)} instead of {expected}")
    return {"answer_s": answer_s, "end_s": time.perf_counter() - began, "cpu_s": usage.ru_utime + usage.ru_stime}


def _measure_rounds(cases: Mapping[str, Callable[[], Measured]], runs: int) -> dict[str, list[Measured]]:
    """Run the cases in turn. The first round, which creates keys and bytecode, is not counted."""
    rounds = [{name: measure() for name, measure in cases.items()} for _ in range(1 + runs)]
    return {name: [each[name] for each in rounds[1:]] for name in cases}


def _checkouts(against: Path | None) -> dict[str, Path]:
    """The checkouts to measure, by the suffix of their cases' names."""
    return {"": HERE} | ({", against": against} if against else {})


def _measure_first_messages(against: Path | None, runs: int, agents: int) -> dict[str, list[Measured]]:
    def measure(path: Path, case: str, count: int) -> Measured:
        with ExitStack() as stack:
            return {"cpu_us_per_agent": _run_program(_python_of(path, stack), FIRST_MESSAGES, case, count)}

    return {
        f"{case}/{count}{label}": [measure(path, case, count) for _ in range(runs)]
        for label, path in _checkouts(against).items()
        for case in ("own", "another", "moved")
        for count in (agents // 100, agents // 10, agents)
    }


def _measure_starts(stack: ExitStack, against: Path | None, runs: int) -> dict[str, list[Measured]]:
    # No other node may run yet, because it would offer to pair with the measured one.
    checkouts = _checkouts(against)
    cases = {f"node{label}": partial(_measure_node, _python_of(path, stack)) for label, path in checkouts.items()}
    results = _measure_rounds(cases, runs)
    here = _python_of(HERE, stack)
    stack.enter_context(running_node(here, "--agent", "shout"))
    cases = {name: partial(_measure_program, here, program) for name, program in PROGRAMS.items()}
    if against:
        other = _python_of(against, stack)
        stack.enter_context(running_node(other))
        cases["hello, against"] = partial(_measure_program, other, HELLO)
    return results | _measure_rounds(cases, runs)


def _run_program(start: Start, program: str, *arguments: object) -> int:
    """Run a program to its end, and return the number that it prints."""
    with start("-c", program, *map(str, arguments)) as process:
        return int(number_from(process, TIMEOUT_S, f"this program has failed: {program}"))


def _measure_settled(stack: ExitStack, against: Path | None, runs: int) -> dict[str, list[Measured]]:
    cases = {}
    for label, path in _checkouts(against).items():
        start = _python_of(path, stack)
        _run_program(start, STRAND, PROGRAMS_AT_ONCE)
        # The stopped nodes hand their data over to this one.
        _measure_node(start, settling_s=3 * SETTLING_S)
        cases[f"settled node{label}"] = partial(_measure_node, start, settling_s=0)
        cases[f"settled{label}"] = partial(_measure_program, start, COUNT)
    return _measure_rounds(cases, runs)


def _measure_stranded(start: Start, runs: int) -> dict[str, list[Measured]]:
    results: dict[str, list[Measured]] = {"stranded": [], "recovered": []}
    for _ in range(runs):
        count = _run_program(start, STRAND, 2)
        results["stranded"].append(_measure_program(start, COUNT, expected=count + 1))
        results["recovered"].append(_measure_program(start, COUNT, expected=count + 2))
    return results


def _measure_backlog(start: Start, box: str, messages: int) -> Measured:
    _run_program(start, FILL, box, messages)
    peaks = {}
    with start("-c", DRAIN, str(messages)) as program:
        for metric in "peak_mb", "drained_peak_mb":
            number_from(program, TIMEOUT_S, f"a program has not received the {box} of a stopped node")
            time.sleep(SETTLING_S)
            peaks[metric] = memory_kib(program.pid, "VmHWM") / 1024
            print(file=program.stdin, flush=True)
    return peaks


def _measure_recovery(stack: ExitStack, against: Path | None, runs: int, backlog: int) -> dict[str, list[Measured]]:
    results = _measure_settled(stack, against, runs)
    results |= _measure_stranded(_python_of(HERE, stack), min(runs, MAX_STRANDED_RUNS))
    for box in "outbox", "inbox":
        for messages in backlog // 10, backlog:
            results[f"{box}/{messages}"] = [_measure_backlog(_python_of(HERE, stack), box, messages)]
    return results


def _measure_peaks(start: Start, program: str) -> dict[str, float]:
    began = time.perf_counter()
    peaks = {"descriptors": 0.0, "threads": 0.0, "peak_mb": 0.0}
    with start("-c", program) as process:
        while process.poll() is None:
            # A process that is just ending has no such figures.
            with suppress(OSError, KeyError):
                sample = {
                    "descriptors": len(os.listdir(f"/proc/{process.pid}/fd")),
                    "threads": len(os.listdir(f"/proc/{process.pid}/task")),
                    "peak_mb": memory_kib(process.pid, "VmHWM") / 1024,
                }
                peaks = {metric: max(peak, sample[metric]) for metric, peak in peaks.items()}
            time.sleep(SAMPLE_S)
    if process.returncode:
        raise SideFailed(f"this program has failed: {program}")
    return peaks | {"end_s": time.perf_counter() - began}


def _measure_stateless(start: Start, directory: Path) -> Measured:
    def stored_mb() -> float:
        return sum(path.stat().st_size for path in directory.glob("home/*/nodes/*/*")) / 2**20

    before_mb = stored_mb()
    return _measure_peaks(start, STATELESS) | {"stored_mb": stored_mb() - before_mb}


def _measure_directories(stack: ExitStack, runs: int, count: int) -> dict[str, list[Measured]]:
    def beside(jobs: int, kind: str) -> Start:
        start = _python_of(HERE, stack)
        _run_program(start, OLD_JOBS, jobs, kind)
        return start

    cases = {"no directories": partial(_measure_program, beside(0, "spent"), COUNT)}
    for kind in "spent", "spent journals":
        cases[f"{kind}/{count}"] = partial(_measure_program, beside(count, kind), COUNT)
    for name in "stateless alone", "stateless":
        directory = workplace(stack)
        start: Start = partial(start_python, directory, {"PYTHONPATH": str(HERE)})
        if name == "stateless":
            _run_program(start, INDEX)
        cases[name] = partial(_measure_stateless, start, directory)
    results = _measure_rounds(cases, runs)
    for jobs in count // 50, count // 20:
        start = beside(jobs, "killed")
        results[f"killed/{jobs}"] = [_measure_peaks(start, COUNT)]
        results[f"killed/{jobs} again"] = [_measure_peaks(start, COUNT)]
    return results


def _count_directories(stack: ExitStack, programs: int) -> Measured:
    """The first program creates the mesh, and the last one checks that all increments have lasted."""
    directory = workplace(stack)
    start = partial(start_python, directory, {"PYTHONPATH": str(HERE)})
    _run_program(start, COUNT)
    with ThreadPoolExecutor(PROGRAMS_AT_ONCE) as pool:
        list(pool.map(partial(_run_program, start), [COUNT] * (programs - 2)))
    _measure_program(start, COUNT, expected=programs)
    return {"at_once": PROGRAMS_AT_ONCE, "directories": len(list(directory.glob("home/*/nodes/*/")))}


def main(argv: list[str]) -> int:
    parser = runner.script_parser(__doc__)
    parser.add_argument("--runs", type=runner.at_least(1), default=11, help="default: 11")
    parser.add_argument("--against", type=checkout, metavar="DIRECTORY", help="a checkout of another version")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--directories", type=runner.at_least(50), help="measure starts beside so many old directories")
    mode.add_argument(
        "--stopped",
        type=runner.at_least(10),
        nargs="?",
        const=50_000,
        metavar="MESSAGES",
        help="measure starts beside stopped nodes, with this backlog and a tenth of it (default: 50000)",
    )
    mode.add_argument("--agents", type=runner.at_least(100), help="measure the first durable message to so many agents")
    mode.add_argument("--programs", type=runner.at_least(2), help="count the directories that so many programs leave")
    runner.add_json_option(parser)
    options = parser.parse_args(argv)
    if (options.programs or options.directories) and options.against:
        parser.error("--against cannot be combined with --programs or --directories")
    with ExitStack() as stack:
        if options.programs:
            results = {f"{options.programs} programs": [_count_directories(stack, options.programs)]}
        elif options.agents:
            results = _measure_first_messages(options.against, options.runs, options.agents)
        elif options.stopped:
            results = _measure_recovery(stack, options.against, options.runs, options.stopped)
        elif options.directories:
            results = _measure_directories(stack, options.runs, options.directories)
        else:
            results = _measure_starts(stack, options.against, options.runs)
    samples = Samples()
    for name, runs in results.items():
        for metric, value in (item for run in runs for item in run.items()):
            samples.add(metric, name, value)
    samples.show()
    spent = [("answer_s", name, "no directories", SPENT_GOAL) for name in results if name.startswith("spent")]
    for metric, name, base, goal in (*GOALS, *spent):
        if base in results:
            ratios = samples.ratios(metric, name, base)
            print(f"{metric}, {name} / {base}: {spread(ratios)}  {verdict(statistics.median(ratios), goal)}")
    write_json(options.json, results)
    return 0


if __name__ == "__main__":
    run_script(main)
