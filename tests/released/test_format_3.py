"""Format 3, as 0.4 wrote it: jobs in every state, the inventory, policies, durable messages and backups.

The archive has the homes ``plain`` and ``encrypted``, and a backup of each. Every home has the jobs of two functions:
the node that ran ``handed_over`` shut down gracefully, and the one that ran ``killed`` was backed up while it worked.
In ``plain`` that node was then killed, so its claims and SQLite's write-ahead logs are still there.
"""

import asyncio
import dataclasses
import json
import time

import pytest

import zmesh
from tests.released.test_stored import MUCH_LATER, NEXT_DAY, PATIENCE_S, printed_by
from tests.support.real_meshes import until

POLICIES = [
    b'[keepers]\nnodes = ["vault"]\nmay.do = "everything"\n\n[guests]\nroles = ["guest"]\nmay.ask = ["%s"]\n' % name
    for name in (b"first", b"second", "drittens-ü".encode(), b"observed")
]
LARGE = bytes(range(256)) * 40
DAMAGE = ("corrupt_", "repaired_", "strong_damaged", "job_steps_unused", "internal_error")

# -- the program whose jobs are stored: a step is identified by its name and arguments, so these must not change -------

executed_steps = []


@dataclasses.dataclass
class Note:
    text: str
    is_old: bool  # its step ran when the archive was written


class OutOfStock(Exception):
    def __init__(self, item: str) -> None:
        super().__init__(f"no {item}")
        self.item = item


async def note(job: str, text: str, *_: object, **__: object) -> Note:
    executed_steps.append(f"{job}: {text}")
    return Note(text, is_old=False)


async def stuck(job: str) -> Note:
    """This step never ended when the archive was written."""
    return await note(job, "stuck")


async def outer(context: zmesh.Context, job: str) -> list[Note]:
    return [await context.step(note, job, "inner"), await context.step(stuck, job)]


async def same(value: str) -> str:
    return value


@zmesh.function(durable=True, raises=(OutOfStock,))
async def work(context: zmesh.Context, function: str, how: str) -> list[str]:
    job = f"{function} {how}"
    key = context.key("payment")
    arguments = [1, -2.5, None, True, b"\x00\xff", "ü", (1, 2), {"b": 1, "a": [2]}, {3, 1, 2}, Note("x", False)]
    notes = [await context.step(note, job, "first", *arguments, named=2**40)]
    notes += [await context.step(note, job, "twice"), await context.step(note, job, "twice")]
    result = ["the same key" if await context.step(same, key) == key else "another key"]
    await context.progress(0.5, "halb übrig")
    if how == "half done":
        notes += await context.step(outer, context, job)
    elif how in ("asking", "child", "cancelled", "answered"):
        result.append(f"answer {await context.input('Wie viele Äpfel?', int)}")
        if how == "answered":
            notes.append(await context.step(stuck, job))
    elif how in ("napping", "asleep"):
        await context.sleep(60 if how == "napping" else 50 * 365 * 86_400)
    elif how == "parent":
        child = await context.network.remote(function).spawn(function=function, how="child")
        if child.is_new:
            result.append("a new child")
        result.append((await child.result())[1])
    elif how == "refused":
        raise OutOfStock("tea")
    notes.append(await context.step(note, job, "last"))
    return result + [f"{'old' if each.is_old else 'new'} {each.text}" for each in notes]


RECORDED = ["old first", "old twice", "old twice"]
JOBS = {  # by id: the stored state, and the result once the job has been resumed, answered or retried
    "queued": ("queued", ["the same key", "new first", "new twice", "new twice", "new last"]),
    "half done": ("queued", ["the same key", *RECORDED, "old inner", "new stuck", "new last"]),
    "asking": ("asking", ["the same key", "answer 7", *RECORDED, "new last"]),
    "answered": ("queued", ["the same key", "answer 3", *RECORDED, "new stuck", "new last"]),
    "napping": ("queued", ["the same key", *RECORDED, "new last"]),
    "asleep": ("queued", None),
    "parent": ("queued", ["the same key", "answer 7", *RECORDED, "new last"]),
    "failed": ("failed", ["the same key", *RECORDED, "new last"]),
    "refused": ("failed", None),
    "cancelled": ("cancelled", ["the same key", "answer 7", *RECORDED, "new last"]),
    "done": ("done", ["the same key", *RECORDED, "old last"]),
}

# -- what must be there ------------------------------------------------------------------------------------------------


async def status_when(job, condition):
    async with asyncio.timeout(PATIENCE_S):
        async for status in job.watch():
            if condition(status):
                return status
    raise AssertionError(f"the job {job.id} has ended")


async def sleeps_of(job):
    return [step for step in await job.steps() if step.kind == "sleep"]


async def check_stored_jobs(network, function, expected):
    """Without a worker, which would remove the jobs that ended long ago. Returns the id of the one child."""
    stored = {status.id: status for status in await network.jobs.list(function)}
    (child_id,) = stored.keys() - expected.keys()
    assert {name: stored[name].state.value for name in expected} == {name: job[0] for name, job in expected.items()}
    asking = await network.jobs.get(function, "asking").status()
    assert (asking.question, asking.schema["type"], asking.text) == ("Wie viele Äpfel?", "integer", "halb übrig")
    assert (asking.owner, asking.tags) == ("anna", {"für": "asking"})

    done = network.jobs.get(function, "done")
    assert sorted(step.name for step in await done.steps()) == ["note"] * 4 + ["same"]
    assert await done.result(PATIENCE_S) == expected["done"][1]
    with pytest.raises(zmesh.HandlerFailed, match="kaputt ü"):
        await network.jobs.get(function, "failed").result(PATIENCE_S)

    @zmesh.function(name=function, durable=True, raises=(OutOfStock,))
    def stub(function: str, how: str) -> list[str]: ...

    with pytest.raises(OutOfStock) as refused:
        await network.remote(stub).job("refused").result(PATIENCE_S)
    assert refused.value.item == "tea"
    assert not (await network.remote(stub).spawn_as("done", function, "done")).is_new
    return child_id


async def check_jobs(network, function):
    expected = {name: job for name, job in JOBS.items() if name != "queued" or function == "handed_over"}
    child = network.jobs.get(function, await check_stored_jobs(network, function, expected))
    jobs = {name: network.jobs.get(function, name) for name in expected if name != "done"}
    naps = await sleeps_of(jobs["napping"])
    (long_sleep,) = await sleeps_of(jobs["asleep"])
    await jobs["failed"].retry()
    await jobs["cancelled"].retry()

    executed_steps.clear()
    await network.serve(work, name=function)
    for job in (jobs["asking"], jobs["cancelled"], child):
        await status_when(job, lambda status: status.state == "asking")
        await job.answer(7)
    results = {name: expected[name][1] for name in jobs if expected[name][1]}
    assert {name: await jobs[name].result(PATIENCE_S) for name in results} == results
    new = [f"{function} {name}: {line[4:]}" for name in results for line in results[name] if line.startswith("new ")]
    assert sorted(executed_steps) == sorted([*new, f"{function} child: last"])

    asleep = await status_when(jobs["asleep"], lambda status: status.starts > 1 and status.wakes_ms)
    assert asleep.wakes_ms == long_sleep.ended_ms
    assert await sleeps_of(jobs["napping"]) == naps


async def check_messages(network, facts):
    letters = await network.dead_letters()
    assert [each.message_id for each in letters] == facts["dead letters"]
    assert [(each.from_agent, each.to_agent, each.attempts, each.error) for each in letters] == [
        (30, 8, 2, f"ValueError: cannot do failing {number}") for number in range(2)
    ]
    received = {8: [], 32: [], 41: [], 99: []}
    for agent_id, messages in received.items():  # 41 replaces the clerk 31, which never returns
        await network.register_agent(agent_id, ["clerk"] if agent_id == 41 else [], handler=messages.append)
    await network.replay_dead_letters([each.letter for each in letters])
    await until(lambda: sum(map(len, received.values())) >= 8, "all durable messages have arrived")

    (urgent,) = [message for message in received[99] if message.priority is zmesh.MessagePriority.HIGH]
    assert urgent.payload == b"urgent"
    received[99].remove(urgent)
    assert {agent_id: [bytes(each.payload) for each in messages] for agent_id, messages in received.items()} == {
        8: [b"failing 0", b"failing 1"],
        32: [b"sealed"],
        41: [b"for any clerk"],
        99: [LARGE, b"typed", b"from the next process"],
    }
    assert received[99][1].message_type is zmesh.MessageType.STATE_SYNC


def machine_facts(machine):
    facts = [machine.fingerprint, list(machine.roles or ()), list(machine.invitations), machine.is_revoked]
    if machine.name == "vault":  # it renews its certificate
        return facts
    return [*facts, machine.version, machine.admitted_ms, machine.expires_ms]


def invitation_facts(each):
    return [each.expires_ms, each.by, each.made_ms, list(each.roles), list(each.used_by), each.is_withdrawn]


async def check_machines(network, facts, is_restored):
    listing = await network.inventory()
    assert {each.name: machine_facts(each) for each in listing.machines} == facts["machines"]
    assert all(each.last_contact_ms for each in listing.machines)
    assert [order.text for order in await network.policy_history() if not order.is_observed] == POLICIES[2::-1]
    status = await network.policy_status()
    assert [status.text.encode(), status.observed_text.encode()] == POLICIES[2:]

    open_invitations = [each for each in listing.invitations if each.is_open]
    if is_restored or time.time_ns() // 10**6 > facts["written_ms"] + 30 * 86_400_000:
        assert open_invitations == []  # a restore ends them all, and none lasts longer than 30 days
    else:
        assert [each.used_by for each in open_invitations] == [("lamp",)]
        assert {each.id: invitation_facts(each) for each in listing.invitations} == facts["invitations"]


async def check_home(home, is_restored):
    settings = {"mesh": "kept", "node_id": "vault", "listen": "tcp://127.0.0.1:0", "durable_attempts": 2}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=home, mdns=False, **settings)) as network:
        facts = json.loads(await network.state.strong("facts", timeout_s=PATIENCE_S).get())
        await check_jobs(network, "handed_over")
        await check_jobs(network, "killed")
        await check_messages(network, facts)
        await check_machines(network, facts, is_restored)
        assert [each.reason for each in network.past_incidents() if each.kind.startswith(DAMAGE)] == []


@pytest.mark.parametrize(
    ("name", "days"),
    [
        ("plain", NEXT_DAY),
        pytest.param("plain", MUCH_LATER, marks=pytest.mark.slow),
        pytest.param("encrypted", NEXT_DAY, marks=pytest.mark.slow),
    ],
)
def test_the_homes_of_0_4_open_whole(unpack, name, days):
    home = unpack("24b7f1a7/homes.tar.gz", days) / name
    asyncio.run(check_home(home, is_restored=False))
    printed_by(home, "audit verify --offline")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plain", "encrypted"])
def test_the_backups_of_0_4_restore_whole(unpack, name):
    folder = unpack("24b7f1a7/homes.tar.gz", NEXT_DAY)
    home = folder / "restored"
    key = f"--key {folder}/encrypted/kept/storage.key" if name == "encrypted" else ""
    printed_by(home, f"restore {folder}/{name}.backup {key}")
    asyncio.run(check_home(home, is_restored=True))
    printed_by(home, "audit verify --offline")
