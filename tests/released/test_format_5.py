"""Formats 4 and 5, as 0.5 wrote them: job histories, schedules, limits, and the machine's name and replica.

The archive has the home of a node that was killed, and a backup from just before that. When it was written, the steps
waited, raced and failed. Here they all succeed at once, so only the recorded history leads to the expected results.
"""

import asyncio
import json
import sys
from datetime import datetime

import pytest
from pydantic import SecretStr

import zmesh
from tests.released.test_format_3 import DAMAGE, status_when
from tests.released.test_stored import MUCH_LATER, NEXT_DAY, PATIENCE_S, printed_by
from tests.support.real_meshes import config, until
from zmesh.security.keystore import Keystore

YEAR_S = 365 * 86_400

# -- the program whose jobs are stored: a step is identified by its name and arguments, so these must not change -------

executed_steps = []


class OutOfStock(Exception):
    pass


def stored_step(function):
    """Give a step the name of the script that wrote the archive, which is part of the step's identity."""
    function.__module__ = "store5"
    return function


@stored_step
async def act(name: str, wait_s: float = 0, *, fails: bool = False) -> str:
    executed_steps.append(name)
    return name


@stored_step
async def untyped():
    executed_steps.append("untyped")


@stored_step
async def flaky() -> None:
    executed_steps.append("flaky")
    raise OutOfStock("flaky", 1)


async def decide(context, how, version):
    match how:
        case "race":
            racers = [asyncio.ensure_future(context.step(act, *each)) for each in (("a", 1), ("b", 2), ("c", 0))]
            return "".join([await each for each in asyncio.as_completed(racers)])
        case "timeout":
            return await asyncio.wait_for(context.step(act, "slow", YEAR_S), 0.5)
        case "caught":
            return await context.step(act, "tea", fails=True)
        case "values":
            pair = await context.step(untyped)
            await context.step(act, "".join(pair[1]))
            named = await context.step_with(id="named")(act, "another argument")
            return f"{type(pair).__name__} {pair[0]:%z} {version} {named}"
        case "tries":
            return await context.step_with(retries=1)(flaky)
        case "deadline":
            return await context.input("Bis wann?", str, id="until", timeout_s=YEAR_S)
        case "blocked":
            return await context.step(act, "original")


@zmesh.function(durable=True)
async def order(context: zmesh.Context, how: str, version: int = 2) -> str:
    if how in ("failed", "done"):
        return await (await context.network.remote(order).spawn(f"child of {how}")).result()
    if how.startswith("child"):
        return await context.step(act, how, fails=how.endswith("failed"))
    try:
        decision = await decide(context, how, version)
    except TimeoutError:
        decision = "timed out"
    except OutOfStock as error:
        decision = f"{error!r} from {error.__cause__!r}"
    await context.step(act, "before the end")
    await context.step(act, "end", YEAR_S)
    return await context.input("Wer?", str, id="who") if how == "early" else decision


@zmesh.function(durable=True, concurrency_key="customer")
async def keyed(context: zmesh.Context, customer: str) -> None:
    await context.step(act, await context.input("Weiter?", str) if context.job_id == "holder" else context.job_id)


@zmesh.function(durable=True, rate_limit="1/9999d")
def rated() -> tuple[SecretStr, datetime]: ...


@zmesh.function(durable=True, schedule="* * * * * *", timezone="Europe/Berlin")
def tick() -> None:
    ticks.append(None)


ticks = []
RESULTS = {
    "race": "cab",
    "timeout": "timed out",
    "caught": "OutOfStock('tea', 3) from KeyError('shelf')",
    "values": "tuple +0530 1 first",
    "tries": "OutOfStock('flaky', 1) from None",
    "deadline": "timed out",
    "early": "Ada",
    "blocked": "original",
    "failed": "child of failed",
}

# -- what must be there ------------------------------------------------------------------------------------------------


def lost(was, now, what: str) -> list[str]:
    """The fields that have gone or changed. A class may have new ones."""
    if isinstance(was, dict) and isinstance(now, dict):
        return [each for name in was for each in lost(was[name], now.get(name, "gone"), f"{what}.{name}")]
    if isinstance(was, list) and isinstance(now, list) and len(was) == len(now):
        return [each for pair in zip(was, now, strict=True) for each in lost(*pair, what)]
    return [] if was == now else [f"{what} was {was!r}, and is {now!r}"]


async def read_without_a_worker(network):
    """Read what the release read just before it was killed. A worker would remove the jobs that ended long ago."""
    machines = (await network.inventory()).machines
    found = {
        "name": network.node_id,
        "voters": [each.node_id for each in (await network.state.strong_status()).voters],
        "machines": [[each.name, each.fingerprint] for each in machines if not each.is_ephemeral],
        "result": json.loads(await network.jobs.get("rated", "done").result_json(PATIENCE_S)),
    }
    for job_id in ("done", "failed", "blocked", "delayed"):
        job = network.jobs.get("order", job_id)
        family = [await job.status(), *await job.children()]
        found[job_id] = {
            "statuses": [each.to_dict() | {"cursor": "", "obstacle": ""} for each in family],
            "attempts": [each.to_dict() for each in await job.attempts()],
        }
    return found


async def check_histories(network):
    orders = network.remote(order)
    first, _ = await orders.job("race").attempts()
    assert first.outcome == "moved"
    await orders.job("failed").retry()
    executed_steps.clear()
    await network.serve(order)
    assert {job_id: await orders.job(job_id).result(PATIENCE_S) for job_id in RESULTS} == RESULTS
    assert sorted(executed_steps) == [*["before the end"] * 2, "child of failed", *["end"] * 8, "flaky"]


async def check_limits_and_schedule(network):
    executed_steps.clear()
    ticks.clear()
    for function in (rated, tick, keyed):
        await network.serve(function)
    holder = network.jobs.get("keyed", "holder")
    await status_when(holder, lambda status: status.state == "asking")
    await holder.answer("holder")
    await network.jobs.get("keyed", "NORMAL").result(PATIENCE_S)
    assert executed_steps == ["holder", "CRITICAL", "NORMAL"]

    await until(lambda: len(ticks) >= 3, "the schedule has fired, after any run that was left in the queue")
    (schedule,) = await network.jobs.schedules()
    assert schedule.timezone == "Europe/Berlin"
    assert schedule.skipped > 5
    assert (await network.jobs.get("rated", "waiting").status()).starts == 0
    assert (await network.jobs.get("order", "delayed").status()).starts == 0


async def check_messages(network):
    expected = [b"alone", bytes(range(256)) * 160, *(b"in a batch %d" % number for number in range(20))]
    received = []
    await network.register_agent(99, handler=lambda message: received.append(bytes(message.payload)))
    await until(lambda: len(received) >= len(expected), "all durable messages have arrived")
    assert received == expected


async def check_home(home, has_open_invitation):
    async with zmesh.AgentNetwork(config(home, None, mesh="kept")) as network:
        facts = json.loads(await network.state.strong("facts", timeout_s=PATIENCE_S).get())
        assert lost(facts["seen"], await read_without_a_worker(network), "home") == []
        await check_histories(network)
        await check_limits_and_schedule(network)
        await check_messages(network)
        if has_open_invitation:
            assert [each.left for each in (await network.inventory()).invitations if each.is_ephemeral] == [99_999]
            assert any(each.name.startswith("sold") for each in Keystore(home, "kept").rulings().in_force())
        assert [each.reason for each in network.past_incidents() if each.kind.startswith(DAMAGE)] == []


@pytest.fixture(autouse=True)
def recorded_exception(monkeypatch):
    """The histories name ``__main__.OutOfStock``, and other tests have classes of the same name."""
    monkeypatch.setattr(sys.modules["__main__"], "OutOfStock", OutOfStock, raising=False)


@pytest.mark.parametrize("days", [NEXT_DAY, pytest.param(MUCH_LATER, marks=pytest.mark.slow)])
def test_the_home_of_0_5_opens_whole(unpack, days):
    home = unpack("991073b9/homes.tar.gz", days) / "home"
    asyncio.run(check_home(home, has_open_invitation=days == NEXT_DAY))
    printed_by(home, "audit verify --offline")


@pytest.mark.slow
def test_the_backup_of_0_5_restores_whole(unpack):
    folder = unpack("991073b9/homes.tar.gz", NEXT_DAY)
    home = folder / "restored"
    printed_by(home, f"restore {folder}/home.backup")
    asyncio.run(check_home(home, has_open_invitation=False))
    printed_by(home, "audit verify --offline")
