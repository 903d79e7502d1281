"""A program that uses ``wait_for_ready``, checked writes and overflows as the manual of 0.10.0 did. Do not change it.

``zmesh-node --agent program --workers 1`` serves it, and ``python program.py`` calls it. The whole node crashes once,
whose process id is in the file ``node.pid``.
"""

import os
import signal
from pathlib import Path

import zmesh

TIMEOUT_S = 60.0
CRASHED = Path("crashed")
STRONG = zmesh.ConsistencyLevel.STRONG
ROWS = 100


@zmesh.function
def double(number: int) -> int:
    return 2 * number


@zmesh.function
async def lose_a_race(context: zmesh.Context) -> list[str]:
    network = context.network
    await network.state.put("roster", b"ada;", consistency=STRONG)
    winner = await network.state.get("roster", consistency=STRONG)
    loser = await network.state.get("roster", consistency=STRONG)
    outcomes = []
    for roster, name in (winner, b"bob;"), (loser, b"eve;"):
        roster.data += name
        try:
            await network.sync_state(roster, check_version=True)
            outcomes.append("written")
        except zmesh.ConcurrentWrites:
            outcomes.append("refused")
    return outcomes


def crash_once() -> None:
    """Kill the supervisor too, so that another version can take the place of the node."""
    if not CRASHED.exists():
        CRASHED.touch()
        os.kill(int(Path("node.pid").read_text()), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def has_crashed() -> bool:
    return CRASHED.exists()


@zmesh.function(durable=True)
async def patrol(context: zmesh.Context) -> list[bool]:
    before = await context.step(has_crashed)
    await context.step(crash_once)
    return [before, await context.step(has_crashed)]


def wait_for_workers(mesh):
    print("served:", mesh.remote(double, wait_for_ready=True, timeout_s=TIMEOUT_S)(21))
    try:
        mesh.remote(double, node="nowhere", wait_for_ready=True, timeout_s=0.5)(21)
    except zmesh.RequestTimeout:
        print("not served: timeout")


def check_writes(mesh):
    print("race:", mesh.remote(lose_a_race, timeout_s=TIMEOUT_S)())
    roster = mesh.state.get("roster", consistency=STRONG)
    roster.data += b"joe;"
    print("roster:", mesh.state.sync(roster, check_version=True).data)


def choose_overflows(mesh):
    for overflow, wait in (zmesh.Overflow.BLOCK, True), (zmesh.Overflow.DROP_OLDEST, False):
        rows = mesh.topic(f"rows.{overflow.name}", int, wait=wait)
        with rows.subscribe(overflow=overflow) as events:
            for row in range(ROWS):
                rows.publish(row)
            received = [events.receive(TIMEOUT_S).value for _ in range(ROWS)]
            print(f"{overflow.name}:", received == list(range(ROWS)), events.missed)


if __name__ == "__main__":
    import program  # Values keep their classes only if the client and the worker give them the same module.

    with zmesh.connect() as connection:
        program.wait_for_workers(connection)
        program.check_writes(connection)
        program.choose_overflows(connection)
        print("result:", connection.remote(program.patrol).spawn_as("tonight").result())
