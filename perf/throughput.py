"""Compares the message throughput of zmesh and of bare pyzmq.

Run: ``python perf/throughput.py``. ``docs/guides/performance.md`` explains the output, and how to measure between two
machines.

- ``one-way/SIZE``: one process calls ``await agent.send`` for each message, and another handles and acknowledges it.
- ``policy/64``: the same with an access policy of 1,000 rules, compared with no policy.
- ``--fan-out N``: one process calls ``agent.broadcast`` for N subscriber processes. Broadcasts never use TLS.

zmesh over a Unix socket is compared with unencrypted pyzmq. zmesh over TLS or CURVE is compared with pyzmq over CURVE.

The clock runs from the first send to the last handled message. For ``messages_per_second_receiver``, the clock starts
at the first received message instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import NamedTuple

from harness import mesh, summary, two_machines
from harness.launcher import CURVE, RUN_S, TCP, TRANSPORTS, UNIX, Group, Job, Values, forking
from harness.runner import Contender, Goal, Measured, at_least, benchmark_parser, loop_names, paired, run_script
from harness.summary import Summary, Table, Workload, size_label
from harness.two_machines import RemoteCase


class Load(NamedTuple):
    """The messages to send in one benchmark case. A run stops after ``DURATION_S`` or all ``messages``."""

    case: str
    size: int
    messages: int
    warmup: int


# This is the duration of one run at ``--scale 1``. It is short so that the whole script takes less than 30 s.
DURATION_S = 0.3
ONE_WAY = (
    Load("one-way/64", 64, 1_000_000, 2_000),
    Load("one-way/1024", 1024, 300_000, 1_000),
    Load("one-way/65536", 65536, 15_000, 100),
    Load("one-way/1048576", 1_048_576, 1_000, 10),
)
POLICY = Load("policy/64", 64, 1_000_000, 2_000)
RULES = 1_000
FAN_OUT = Load("fan-out/64", 64, 200_000, 1)
BASELINES = (("push-pull", UNIX), ("push-pull", TCP), ("push-pull", CURVE), ("dealer-router", CURVE))
# TLS is not listed, because broadcasts between machines always use PUB/SUB with CURVE.
FAN_OUT_TRANSPORTS = (UNIX, CURVE)
METRICS = ("messages_per_second", "megabytes_per_second")
ONE_WAY_TABLE = Table("Throughput from one sender to one receiver", METRICS)
POLICY_TABLE = Table(f"With an access policy of {RULES:,} rules", METRICS, baseline="no policy")
GOALS = (
    Goal("one-way/64", "messages_per_second", "push-pull,unix", at_least=1.5),
    Goal("one-way/1024", "messages_per_second", "push-pull,curve", at_least=1.3),
    Goal("one-way/65536", "messages_per_second", "dealer-router,curve", at_least=0.9),
    Goal("one-way/1048576", "messages_per_second", "dealer-router,curve", at_least=0.9),
    Goal("policy/64", "messages_per_second", "no policy", at_least=0.95),
    Goal("fan-out-8/64", "messages_per_second", "pub-sub,unix", at_least=1.0, ours="unix"),
    Goal("fan-out-8/64", "messages_per_second", "pub-sub,curve", at_least=1.5, ours="curve"),
)


def measure_one_way(receiver: Job, sender: Job) -> Measured:
    sent, received = run_one_way(receiver, sender)
    return throughput_of(receiver, sent, [received])


def run_one_way(receiver: Job, sender: Job) -> tuple[Values, Values]:
    """Run a receiver and a sender once, and return the sender's report and the receiver's report."""
    with Group() as group:
        receiving = group.start(receiver)
        sending = group.launch(sender)
        # Wait until the receiver has handled the warm-up.
        receiving.ask()
        sending.tell()
        received = receiving.ask(RUN_S)
        return sending.order(), received


def measure_fan_out(publisher: Job, subscriber: Job) -> Measured:
    """Measure one fan-out run. The clock starts after every subscriber has received a warm-up message."""
    with Group() as group:
        publishing = group.start(publisher)
        subscribing = [group.launch(subscriber.numbered(number)) for number in range(subscriber.subscribers)]
        for process in subscribing:
            process.ask()
        publishing.tell()
        received = [process.ask(RUN_S) for process in subscribing]
        sent = publishing.order()
        # Subscribers exit only now, because exiting would take CPU time from those that are still receiving.
        for process in subscribing:
            process.tell()
        return throughput_of(subscriber, sent, received)


def throughput_of(job: Job, sent: Values, received: Sequence[Values]) -> Measured:
    """Compute the metrics of one run from the reports of the sender and the receivers."""
    first_received_ns = min(float(side["first_ns"]) for side in received)
    last_ns = max(float(side["last_ns"]) for side in received)
    messages = sum(float(side["received"]) for side in received)
    per_second = messages / (last_ns - float(sent["first_ns"])) * 1e9
    return {
        "messages_per_second": per_second,
        "messages_per_second_receiver": (messages - len(received)) / (last_ns - first_received_ns) * 1e9,
        "megabytes_per_second": per_second * job.size / 1e6,
        "lost": float(sent["sent"]) * len(received) - messages,
        "cpu_percent_sender": float(sent["cpu_percent"]),
        "cpu_percent_receiver": sum(float(side["cpu_percent"]) for side in received),
    }


def _jobs(load: Load, scale: float) -> partial[Job]:
    count = max(2, int(load.messages * scale))
    return partial(Job, count=count, size=load.size, warmup=load.warmup, duration_s=DURATION_S * scale)


def one_way_contenders(load: Load, scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the one-way contenders: zmesh, blocking pyzmq, and pyzmq on each event loop."""
    job = partial(_jobs(load, scale), "")
    for loop, transport in product(loops, TRANSPORTS):
        ours = job(loop=loop, transport=transport)
        yield paired(measure_one_way, f"{transport},acked,{loop}", ours, "mesh.receive", "mesh.send")
    for pattern, transport in BASELINES:
        raw = job(pattern=pattern, transport=transport)
        yield from _baselines(measure_one_way, raw, loops, "baselines.receive_one_way", "baselines.send_one_way")


def _baselines(measure: Callable[[Job, Job], Measured], job: Job, loops: list[str], *roles: str) -> Iterator[Contender]:
    """Yield pyzmq with blocking calls, and on each event loop. Unencrypted TCP is only a detail."""
    variant = f"{job.pattern},{job.transport}"
    yield paired(measure, variant, job, *roles, is_detail=job.transport == TCP)
    for loop in [] if job.transport == TCP else loops:
        yield paired(measure, f"add-reader,{variant},{loop}", replace(job, loop=loop), *roles)


def policy_contenders(load: Load, scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the configurations to compare: zmesh with a large access policy, and zmesh with no policy."""
    job = _jobs(load, scale)
    for system, variant, rules in (("zmesh", f"{RULES} rules", RULES), ("unrestricted", "no policy", 0)):
        for loop in loops:
            sides = (job(role, rules=rules, loop=loop) for role in ("mesh.receive", "mesh.send"))
            yield Contender(system, f"{variant},{loop}", partial(measure_one_way, *sides), loop)


def fan_out_contenders(load: Load, subscribers: int, scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the fan-out contenders: zmesh, blocking PUB/SUB, and PUB/SUB on each event loop."""
    job = partial(_jobs(load, scale), "", subscribers=subscribers)
    for loop, transport in product(loops, FAN_OUT_TRANSPORTS):
        ours = job(loop=loop, transport=transport)
        yield paired(measure_fan_out, f"{transport},acked,{loop}", ours, "mesh.publish", "mesh.subscribe")
    for transport in (UNIX, TCP, CURVE):
        raw = job(pattern="pub-sub", transport=transport)
        yield from _baselines(measure_fan_out, raw, loops, "baselines.publish", "baselines.subscribe")


def fan_out_case(subscribers: int) -> RemoteCase:
    table = Table(f"Broadcast to {subscribers} subscribers, counting every delivery", METRICS)
    return RemoteCase(f"fan-out-{subscribers}/{FAN_OUT.size}", FAN_OUT.size, table, two_machines.fan_out)


def workloads(fan_out: int | None, scale: float, loops: list[str]) -> Iterator[Workload]:
    """Yield the cases that run on one machine."""
    if fan_out:
        case = fan_out_case(fan_out)
        contenders = list(fan_out_contenders(FAN_OUT, fan_out, scale, loops))
        yield Workload(case.case, size_label(case.size), case.table, contenders)
        return
    for load in ONE_WAY:
        yield Workload(load.case, size_label(load.size), ONE_WAY_TABLE, list(one_way_contenders(load, scale, loops)))
    yield Workload(POLICY.case, size_label(POLICY.size), POLICY_TABLE, list(policy_contenders(POLICY, scale, loops)))


def main(argv: list[str]) -> int:
    parser = benchmark_parser(__doc__, runs=1)
    parser.add_argument("--fan-out", type=at_least(1), metavar="N", help="broadcast to N subscriber processes instead")
    summary.add_options(parser)
    two_machines.add_options(parser)
    options = parser.parse_args(argv)
    if two_machines.is_requested(parser, options):
        if options.fan_out:
            return two_machines.run(options, [fan_out_case(options.fan_out)], options.fan_out)
        cases = [RemoteCase(load.case, load.size, ONE_WAY_TABLE, two_machines.one_way) for load in ONE_WAY]
        return two_machines.run(options, cases)
    with forking("harness.baselines", *mesh.NODE_MODULES):
        return Summary(GOALS, options).run(list(workloads(options.fan_out, options.scale, loop_names(options.loop))))


if __name__ == "__main__":
    run_script(main)
