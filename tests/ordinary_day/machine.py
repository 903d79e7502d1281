"""Runs all cases under one condition. ``run_condition`` starts this module as a program on both machines."""

import asyncio
import logging
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import zmesh
from tests.ordinary_day.harness import (
    DISRUPTION_S,
    POLL_S,
    Condition,
    Noticeboard,
    ReceivingEnd,
    SendingEnd,
    find_cases,
)

ROOT = Path(__file__).parents[2]
FIRST_PORT = 20_000
PORTS_PER_CASE = 10
BEGIN_S = 10.0  # The outage waits at most this long for the first message of each case.
SETTLE_S = 1.0  # Repeated and overtaken messages have this long to arrive after the last one.
SIDES = ("sender", "receiver")
TIMEOUT_S = 360  # Only a test that has failed, or has almost no CPU time, takes this long.
CONNECT_S = 1.0  # ZeroMQ does not tell a subscriber when its subscription has reached the publisher.


async def run_condition(condition, machines, board, words):
    """Run all cases, and return the reports of the sender and of the receiver."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT_S
    processes = []

    async def wait_for(name):
        while (value := board.get(name)) is None:
            assert all(process.poll() is None for process in processes), f"{condition}: a process has ended"
            assert asyncio.get_running_loop().time() < deadline, f"{condition}: timed out waiting for {name!r}"
            await asyncio.sleep(POLL_S)
        return value

    with ExitStack() as stack:
        for side, machine in zip(SIDES, machines, strict=True):
            command = [sys.executable, "-m", "tests.ordinary_day.machine", side, condition, board.directory, words]
            processes.append(stack.enter_context(machine.start(command, cwd=ROOT)))
            stack.callback(processes[-1].kill)
        await wait_for("sender is ready")
        if condition is not Condition.LATE:
            await wait_for("receiver is ready")
        await asyncio.sleep(CONNECT_S)
        board.post("start")
        if condition is Condition.OUTAGE:
            await wait_for("all cases have begun")
            machines[1].isolate()
            board.post("unplugged")
            await asyncio.sleep(DISRUPTION_S)
            machines[1].reconnect()
        return [await wait_for(f"report of the {side}") for side in SIDES]


async def run_end(function, end):
    try:
        await function(end)
    except Exception:  # noqa: BLE001  # The test reports it, and the other cases continue.
        end.error = traceback.format_exc(limit=-3)
        print(end.name, end.condition, end.error, file=sys.stderr)
        if isinstance(end, SendingEnd):
            end.board.post(f"{end.name} has failed")


async def wait_for_all(ends, is_done):
    while ends := [end for end in ends if not is_done(end)]:  # noqa: ASYNC110  # Threads change them too.
        await asyncio.sleep(POLL_S)


async def main(side, condition, board, words):
    cases = find_cases(words)
    cases += dict.fromkeys([case.baseline(condition) for case in cases])
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(4 * len(cases)))
    is_sender = side == "sender"
    if condition is Condition.LATE and not is_sender:
        await board.wait_for("start")
        await asyncio.sleep(DISRUPTION_S)

    ends = []
    async with asyncio.TaskGroup() as tasks:
        for index, case in enumerate(cases):
            kind = SendingEnd if is_sender else ReceivingEnd
            ends.append(kind(case, condition, FIRST_PORT + PORTS_PER_CASE * index, board))
            tasks.create_task(run_end(case.send if is_sender else case.receive, ends[-1]))
        await wait_for_all(ends, lambda end: end.is_ready or end.error)
        board.post(f"{side} is ready")

        if is_sender:
            await board.wait_for("report of the receiver")
        else:
            await board.wait_for("start")
            for end in ends:
                end.active_at = time.monotonic()
            await wait_for_all(ends, lambda end: end.numbers or time.monotonic() - end.active_at > BEGIN_S)
            board.post("all cases have begun")
            await wait_for_all(ends, ReceivingEnd.is_finished)
            await asyncio.sleep(SETTLE_S)
        board.post(f"report of the {side}", {end.name: end.report() for end in ends})
        await asyncio.Event().wait()


if __name__ == "__main__":
    side, condition, folder, words = sys.argv[1:]
    signal.alarm(TIMEOUT_S + 10)  # The process ends even if the test is killed.
    logging.basicConfig(format=f"%(asctime)s {condition} {side}: %(message)s")
    zmesh.run(main(side, Condition(condition), Noticeboard(Path(folder)), words))
