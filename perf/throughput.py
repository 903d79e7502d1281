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

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import product
from typing import NamedTuple

from harness import mesh, summary, two_machines
from harness.launcher import CURVE, RUN_S, TCP, TRANSPORTS, TRANSPORTS_WITHOUT_TLS, UNIX, Group, Job, Values, forking
from harness.runner import Contender, Goal, Measured, at_least, benchmark_parser, loop_names, paired, run_script
from harness.summary import Summary, Table, Workload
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
FAN_OUT_BASELINES = (("pub-sub", UNIX), ("pub-sub", TCP), ("pub-sub", CURVE))
METRICS = ("messages_per_second", "megabytes_per_second")
ONE_WAY_TABLE = Table("Throughput from one sender to one receiver", METRICS)
POLICY_TABLE = Table(f"With an access policy of {RULES:,} rules", METRICS, baseline="no policy")
GOALS = (
    Goal("one-way/64", "messages_per_second", "push-pull,unix", at_least=1.5),
    Goal("one-way/1024", "messages_per_second", "push-pull,curve", at_least=1.3),
    Goal("one-way/65536", "messages_per_second", "dealer-router,curve", at_least=0.9),
    Goal("policy/64", "messages_per_second", "no policy", at_least=0.95),
    Goal("fan-out-8/64", "messages_per_second", "pub-sub,unix", at_least=1.0, ours="unix"),
    Goal("fan-out-8/64", "messages_per_second", "pub-sub,curve", at_least=1.5, ours="curve"),
)


def run_one_way(receiver: Job, sender: Job) -> tuple[Values, list[Values]]:
    """Run a sender, and a receiver or ``subscribers`` of them. Return their reports, the sender's first."""
    with Group() as group:
        if sender.subscribers:
            sending = group.start(sender)
            receiving = [group.launch(receiver.numbered(number)) for number in range(sender.subscribers)]
        else:
            receiving = [group.start(receiver)]
            sending = group.launch(sender)
        # Wait until every receiver has handled the warm-up.
        for process in receiving:
            process.ask()
        sending.tell()
        received: list[Values] = [process.ask(RUN_S) for process in receiving]
        return sending.order(), received


def measure_one_way(receiver: Job, sender: Job) -> Measured:
    sent, received = run_one_way(receiver, sender)
    first_received_ns = min(side["first_ns"] for side in received)
    last_ns = max(side["last_ns"] for side in received)
    messages = sum(side["received"] for side in received)
    per_second = messages / (last_ns - sent["first_ns"]) * 1e9
    return {
        "messages_per_second": per_second,
        "messages_per_second_receiver": (messages - len(received)) / (last_ns - first_received_ns) * 1e9,
        "megabytes_per_second": per_second * sender.size / 1e6,
        "lost": float(sent["sent"] * len(received) - messages),
        "cpu_percent_sender": sent["cpu_percent"],
        "cpu_percent_receiver": sum(side["cpu_percent"] for side in received),
    }


def _job(load: Load, scale: float) -> Job:
    return Job("", max(2, int(load.messages * scale)), load.size, load.warmup, duration_s=DURATION_S * scale)


def contenders(load: Load, scale: float, loops: list[str], subscribers: int = 0) -> Iterator[Contender]:
    """Yield zmesh, and pyzmq both with blocking calls and on each event loop. Unencrypted TCP is only a detail."""
    job = partial(replace, _job(load, scale), subscribers=subscribers)
    sender = "mesh.publish" if subscribers else "mesh.send"
    for loop, transport in product(loops, TRANSPORTS_WITHOUT_TLS if subscribers else TRANSPORTS):
        ours = job(loop=loop, transport=transport)
        yield paired(measure_one_way, f"{transport},acked,{loop}", ours, "mesh.receive", sender)
    for pattern, transport in FAN_OUT_BASELINES if subscribers else BASELINES:
        if transport == UNIX and UNIX not in TRANSPORTS:
            continue
        for loop in [""] if transport == TCP else ["", *loops]:
            variant = f"add-reader,{pattern},{transport},{loop}" if loop else f"{pattern},{transport}"
            raw = job(pattern=pattern, transport=transport, loop=loop)
            yield paired(
                measure_one_way, variant, raw, "baselines.receive", "baselines.send", is_detail=transport == TCP
            )


def policy_contenders(scale: float, loops: list[str]) -> Iterator[Contender]:
    """Yield the configurations to compare: zmesh with a large access policy, and zmesh with no policy."""
    transport = UNIX if UNIX in TRANSPORTS else CURVE
    for system, variant, rules in (("zmesh", f"{RULES} rules", RULES), ("unrestricted", "no policy", 0)):
        for loop in loops:
            job = replace(_job(POLICY, scale), rules=rules, loop=loop, transport=transport)
            sides = (replace(job, role=role) for role in ("mesh.receive", "mesh.send"))
            yield Contender(system, f"{variant},{loop}", partial(measure_one_way, *sides), loop, transport)


def fan_out_case(subscribers: int) -> RemoteCase:
    table = Table(f"Broadcast to {subscribers} subscribers, counting every delivery", METRICS)
    return RemoteCase(
        f"fan-out-{subscribers}/{FAN_OUT.size}", FAN_OUT.size, table, two_machines.fan_out, is_broadcast=True
    )


def workloads(fan_out: int | None, scale: float, loops: list[str]) -> Iterator[Workload]:
    """Yield the cases that run on one machine."""
    if fan_out:
        case = fan_out_case(fan_out)
        yield Workload(case.case, case.size, case.table, list(contenders(FAN_OUT, scale, loops, fan_out)))
        return
    for load in ONE_WAY:
        yield Workload(load.case, load.size, ONE_WAY_TABLE, list(contenders(load, scale, loops)))
    yield Workload(POLICY.case, POLICY.size, POLICY_TABLE, list(policy_contenders(scale, loops)))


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
