"""Every way to send delivers at least as much as a bare ZeroMQ socket, and counts what it drops.

Each condition has two machines, and all conditions run at once. To run fewer cases, and see their counts:

    TEST_CASES=topic,frontends TEST_CONDITIONS=slow,outage python -m pytest -s tests/ordinary_day
"""

import asyncio
import os

from tests.ordinary_day.harness import EARLY_COUNT, Condition, Noticeboard, find_cases
from tests.ordinary_day.machine import run_condition

WORDS = os.environ.get("TEST_CASES", "")
CONDITIONS = [Condition(name) for name in os.environ.get("TEST_CONDITIONS", ",".join(Condition)).split(",")]


def find_faults(case, condition, senders, receivers):
    bare_name = case.baseline(condition).name
    numbers = receivers[case.name]["numbers"]
    delivered = len(set(numbers))
    bare = len(receivers[bare_name]["numbers"])
    dropped = senders[case.name]["dropped"] + receivers[case.name]["dropped"]
    count = case.workload(condition).count
    print(f"{condition:7}{case.name:50}{delivered:5} of {count}, {dropped} dropped; {case.bare.name}: {bare}")

    for name in (case.name, bare_name):
        yield from filter(None, (senders[name]["error"], receivers[name]["error"]))
    if not bare or not delivered or (delivered < bare and not case.drops_by_design):
        yield f"{delivered} of {count} messages arrived, and {bare} over {case.bare.name}"
    # A message that was published before there was a subscriber does not count as dropped.
    first = EARLY_COUNT if condition is Condition.LATE else 0
    missing = len(set(range(first, count)) - set(numbers))
    if dropped < missing:
        yield f"{missing} messages are missing, but {dropped} were counted as dropped"
    if not case.may_repeat and len(numbers) > delivered:
        yield f"messages were repeated: {numbers}"
    if not case.may_repeat and not case.may_reorder and numbers != sorted(numbers):
        yield f"messages were reordered: {numbers}"


def test_every_way_to_send_delivers_as_much_as_a_bare_socket(namespaces, tmp_path):
    cases = find_cases(WORDS)
    assert len({case.name for case in cases}) == len(cases) > 0

    async def run_all():
        runs = []
        for condition in CONDITIONS:
            (tmp_path / condition).mkdir()
            runs.append(run_condition(condition, namespaces(2, ipv6=False), Noticeboard(tmp_path / condition), WORDS))
        return await asyncio.gather(*runs)

    faults = [
        f"{case.name}, {condition}: {fault}"
        for condition, reports in zip(CONDITIONS, asyncio.run(run_all()), strict=True)
        for case in cases
        for fault in find_faults(case, condition, *reports)
    ]
    assert not faults, "\n".join(faults)
