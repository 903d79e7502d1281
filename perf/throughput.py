"""Messages per second of zmesh and of bare pyzmq. Run: ``python perf/throughput.py``.

``docs/guides/performance.md`` explains the output, and how to measure between two machines.

Two processes on one machine (nine with ``--fan-out 8``). zmesh is used as its users do: one ``await agent.send`` (or
``agent.broadcast``) for each message, a handler that receives each, and acknowledgements. The variant ``unix`` is what
it does on one machine by itself, and is held against pyzmq without encryption; ``tls`` and ``curve`` are what it does
between machines, and are held against pyzmq with CURVE. Broadcasts never go over TLS. The clock runs from the first
send to the last message handled; ``messages_per_second_receiver`` counts from the first message received.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product

from harness import baselines, mesh, summary, two_machines
from harness.runner import (
    CURVE,
    RUN_S,
    TCP,
    UNIX,
    WAYS,
    Contender,
    Goal,
    Job,
    Measured,
    Process,
    Values,
    at_least,
    benchmark_parser,
    loop_names,
    play_role,
    run_script,
)
from harness.summary import Summary, Table, Workload, size_label
from harness.two_machines import RemoteCase


@dataclass(frozen=True, slots=True)
class Load:
    """What one case sends. Counts make a run of one to three seconds with raw pyzmq on two cores at 2.5 GHz."""

    case: str
    size: int
    count: int
    warmup: int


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
FAN_OUT_WAYS = (UNIX, CURVE)  # between machines, published frames always go over PUB/SUB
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
    """The metrics of one run."""
    sent, received = run_one_way(receiver, sender)
    return throughput_of(receiver, sent, [received])


def run_one_way(receiver: Job, sender: Job) -> tuple[Values, Values]:
    """What both sides say of one run: the receiver listens, the sender connects and warms up, then the clock starts."""
    with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as home, ExitStack() as stack:
        receiving = stack.enter_context(Process(receiver.at_home(home)))
        sending = stack.enter_context(Process(sender.at_home(home).towards(receiving.ask())))
        receiving.ask()  # it has handled the warm-up
        sending.tell()
        received = receiving.ask(RUN_S)
        sending.tell()
        return sending.ask(), received


def measure_fan_out(publisher: Job, subscriber: Job) -> Measured:
    """One run: all subscribers have heard from the publisher before the clock starts."""
    with tempfile.TemporaryDirectory(prefix="zmesh-perf-") as home, ExitStack() as stack:
        publishing = stack.enter_context(Process(publisher.at_home(home)))
        towards = subscriber.at_home(home).towards(publishing.ask())
        jobs = (towards.numbered(number) for number in range(subscriber.subscribers))
        subscribing = [stack.enter_context(Process(job)) for job in jobs]
        for process in subscribing:
            process.ask()
        publishing.tell()
        received = [process.ask(RUN_S) for process in subscribing]
        publishing.tell()
        sent = publishing.ask()
        for process in subscribing:  # only now may they end, which takes the processor from those that still receive
            process.tell()
        return throughput_of(subscriber, sent, received)


def throughput_of(job: Job, sent: Values, received: Sequence[Values]) -> Measured:
    """The metrics of one run, from what the sides said."""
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


def one_way_contenders(load: Load, scale: float, loops: list[str]) -> Iterator[Contender]:
    """zmesh on each loop, then the raw patterns."""
    count = max(2, int(load.count * scale))
    for loop, way in product(loops, WAYS):
        job = partial(Job, count=count, size=load.size, warmup=load.warmup, loop=loop, way=way)
        measure = partial(measure_one_way, job("zmesh.receive"), job("zmesh.send"))
        yield Contender("zmesh", f"{way},acked,{loop}", measure, loop, way)
    for pattern, way in BASELINES:
        roles = ("pyzmq.receive_one_way", "pyzmq.send_one_way")
        sides = (Job(role, count, load.size, load.warmup, pattern=pattern, way=way) for role in roles)
        yield Contender("pyzmq", f"{pattern},{way}", partial(measure_one_way, *sides), way=way, is_detail=way == TCP)


def policy_contenders(load: Load, scale: float, loops: list[str]) -> Iterator[Contender]:
    """zmesh on each loop in a mesh whose policy has many rules, then without a policy."""
    count = max(2, int(load.count * scale))
    for system, variant, rules in (("zmesh", f"{RULES} rules", RULES), ("unrestricted", "no policy", 0)):
        for loop in loops:
            roles = ("zmesh.receive", "zmesh.send")
            sides = (Job(role, count, load.size, load.warmup, rules=rules, loop=loop) for role in roles)
            yield Contender(system, f"{variant},{loop}", partial(measure_one_way, *sides), loop)


def fan_out_contenders(load: Load, subscribers: int, scale: float, loops: list[str]) -> Iterator[Contender]:
    """zmesh on each loop, then PUB/SUB."""
    count = max(2, int(load.count * scale))
    job = partial(Job, count=count, size=load.size, warmup=load.warmup, subscribers=subscribers)
    for loop, way in product(loops, FAN_OUT_WAYS):
        ours = partial(job, loop=loop, way=way)
        measure = partial(measure_fan_out, ours("zmesh.publish"), ours("zmesh.subscribe"))
        yield Contender("zmesh", f"{way},acked,{loop}", measure, loop, way)
    for way in (UNIX, TCP, CURVE):
        raw = partial(job, way=way)
        measure = partial(measure_fan_out, raw("pyzmq.publish"), raw("pyzmq.subscribe"))
        yield Contender("pyzmq", f"pub-sub,{way}", measure, way=way, is_detail=way == TCP)


def workloads(fan_out: int | None, scale: float, loops: list[str]) -> Iterator[Workload]:
    """The cases on one machine."""
    if fan_out:
        table = Table(f"Broadcast to {fan_out} subscribers, counting every delivery", METRICS)
        contenders = list(fan_out_contenders(FAN_OUT, fan_out, scale, loops))
        yield Workload(f"fan-out-{fan_out}/{FAN_OUT.size}", size_label(FAN_OUT.size), table, contenders)
        return
    for load in ONE_WAY:
        yield Workload(load.case, size_label(load.size), ONE_WAY_TABLE, list(one_way_contenders(load, scale, loops)))
    yield Workload(POLICY.case, size_label(POLICY.size), POLICY_TABLE, list(policy_contenders(POLICY, scale, loops)))


def main(argv: list[str]) -> int:
    """Run the cases asked for and show them."""
    if play_role(argv, baselines.ROLES | mesh.ROLES):
        return 0
    parser = benchmark_parser("Throughput of zmesh: beside bare pyzmq on this machine, or between two machines.")
    parser.add_argument("--fan-out", type=at_least(1), metavar="N", help="broadcast to N subscriber processes instead")
    summary.add_options(parser)
    two_machines.add_options(parser)
    options = parser.parse_args(argv)
    if two_machines.is_requested(parser, options):
        cases = [RemoteCase(load.case, load.size, ONE_WAY_TABLE, two_machines.one_way) for load in ONE_WAY]
        return two_machines.run(options, cases)
    return Summary(GOALS, options).run(list(workloads(options.fan_out, options.scale, loop_names(options.loop))))


if __name__ == "__main__":
    run_script(main)
