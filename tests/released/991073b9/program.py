"""A program that uses functions, jobs and clients as the manual of 0.5.0 taught. Do not change it.

``zmesh-node --agent program`` serves it, and ``python program.py`` calls it. The worker crashes once. The program uses
every operation of the client protocol.
"""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import zmesh

EFFECTS = Path("effects")
CRASHED = Path("crashed")


@dataclass
class Credit:
    cents: int


@dataclass
class Debit:
    cents: int


class Declined(Exception):
    pass


@zmesh.function
def book(entry: Credit | Debit, at: datetime) -> tuple[Credit | Debit, datetime]:
    return entry, at


@zmesh.function
async def count(context: zmesh.Context, limit: int) -> AsyncIterator[int]:
    await context.progress(0.5, "counting")
    for number in range(limit):
        yield number


@zmesh.function(durable=True, concurrency_key="number", time_limit_s=600)
def invert(number: int) -> float:
    return 1 / number


@zmesh.function(durable=True, schedule="0 */48 29 2 *", timezone="Europe/Berlin")
def leap_day() -> None: ...


def act(effect: str) -> str:
    with EFFECTS.open("a") as file:
        print(effect, file=file)
    if effect == "card":
        raise Declined("expired")
    return effect


async def ask_supplier() -> None:
    """The supplier answers only after the crash, so a replay must not ask again."""
    if not crashed():
        await asyncio.Event().wait()


def crashed() -> bool:
    return CRASHED.exists()


def crash_once() -> None:
    if not crashed():
        CRASHED.touch()
        os.kill(os.getpid(), signal.SIGKILL)


@zmesh.function(durable=True)
async def checkout(context: zmesh.Context, items: set[str]) -> list[str]:
    key = context.key("payment")
    first_key = await context.step_with(id="key")(lambda: key)
    path = sorted([await context.step(act, item) for item in items])
    path += await asyncio.gather(*(context.step_with(id="notify")(act, way) for way in ("mail", "text")))
    try:
        await context.step(act, "card")
    except Declined as error:
        path.append(await context.step_with(retries=2)(act, f"invoice, card {error}"))
    try:
        await asyncio.wait_for(context.step(ask_supplier), 0.1)
    except TimeoutError:
        path.append(await context.step(act, "from stock"))
    child = await context.network.remote(invert).spawn(4)
    path.append(f"discount {await child.result()}")
    await context.step(crash_once)
    path.append(await context.input("Who signs?", str, id="signer", timeout_s=600))
    return [*path, f"same key: {key == first_key}"]


def call_functions(mesh):
    entry, at = mesh.remote(book)(Debit(5), datetime.fromisoformat("2030-01-01T12:00+05:30"))
    print("client:", "attached" in repr(mesh))
    print("union and offset:", entry, at)
    reports = []
    print("stream:", sum(mesh.remote(count, on_progress=reports.append, ahead=4)(100)), reports[0].text)
    print("by name:", mesh.remote("invert")(2), list(mesh.remote("count")(limit=2)))
    print("map and all:", list(mesh.remote(invert).map([1, 2])), list(mesh.remote(invert).all(4).values()))
    print("functions:", sorted(each.name for each in mesh.functions()))


def manage_jobs(mesh):
    failing = mesh.remote(invert, priority=zmesh.MessagePriority.HIGH).spawn_as("zero", 0)
    try:
        failing.result()
    except zmesh.HandlerFailed:
        print("attempts:", [(each.outcome, "ZeroDivisionError" in each.traceback) for each in failing.attempts()])
    try:
        failing.unblock()
    except zmesh.NetworkError as error:
        print("unblock:", type(error).__name__)
    print("failed:", [each.id for each in mesh.jobs.list("invert", state=zmesh.JobState.FAILED)])
    print("retry all:", mesh.jobs.retry_all("invert", dry_run=True))
    delayed = mesh.remote(invert, delay_s=3600)
    later = delayed.spawn_as("later", 5)
    delayed.spawn(6)
    print("delayed:", [each.delayed for each in mesh.jobs.counts() if each.function == "invert"])
    print("cancel:", later.cancel(), mesh.jobs.cancel_all("invert"), mesh.jobs.find("later").status().state)
    failing.retry()
    print("retry:", list(failing.watch())[-1].starts)
    print("schedules:", [(each.function, each.timezone) for each in mesh.jobs.schedules()])


async def use_asyncio():
    async with zmesh.AsyncClient() as client:
        job = await client.jobs.spawn("invert", b'{"number": 8}')
        arguments = await client.jobs.get("invert", "zero").arguments_json()
        print("asyncio:", await client.remote(invert)(5), json.loads(await job.result_json()), json.loads(arguments))


def survive_a_crash(mesh):
    job = mesh.remote(checkout).spawn_as("cart", {"tea", "jam", "milk", "rice"})
    print("question:", next(status.question for status in job.watch() if status.state == "asking"))
    print("steps and children:", "crash_once" in [step.name for step in job.steps()], len(job.children()))
    job.answer("Ada", question_id="signer")
    print("path:", job.result())
    print("effects:", sorted(EFFECTS.read_text().splitlines()))


if __name__ == "__main__":
    with zmesh.connect() as connection:
        call_functions(connection)
        manage_jobs(connection)
        asyncio.run(use_asyncio())
        survive_a_crash(connection)
