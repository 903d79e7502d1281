"""Format 13, as 0.10 wrote it: what the stopped, unnamed programs of a machine keep, and a permanent worker's bookmark.

The archive has two homes of the machine ``desk``, and the backup of ``plain``. The programs ``desk``, ``desk/2`` and
``desk/3`` stopped in that order, and each wrote after the one before it had stopped. In ``killed``, ``desk/2`` then ran
alone, counted another visit and was killed, so its ``holders.json`` is outdated.

Three receivers were sent ten durable messages each. One never ran, so its messages are in the outbox of ``desk/2``. One
handled four on ``desk/3``, whose inbox has the others. The third, on another machine, handled four events of a queue
group after their publisher ``desk/till`` had stopped, and left a bookmark.
"""

import pytest

import zmesh
from tests.messaging.durable.real.test_moves import get_stuck
from tests.released.test_format_11 import CAUSAL
from tests.released.test_stored import NEXT_DAY, printed_by
from tests.support.real_meshes import PATIENCE_S, run, until

ABSENT, INTERRUPTED = 7, 8
DRIVER = 21
DRIVE = zmesh.Capability("drive", node="desk")
UNHANDLED = [4, 5, 6, 7, 8, 9]
VISITS = {"plain": 3, "killed": 4}

pytestmark = pytest.mark.slow


def open_node(home, name=None):
    settings = {"listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient", "grace_period_s": 0.1}
    return zmesh.AgentNetwork(zmesh.NetworkConfig(home=home, mesh="kept", node_id=name, **settings))


async def check_first_reads(desk, visits):
    assert await desk.state.counter("visits").value() == visits
    assert (await desk.state.get("note")).data == b"third"
    assert await desk.state.get("draft") is None
    assert (await desk.state.get("reason", consistency=CAUSAL, timeout_s=PATIENCE_S)).data == b"second"
    async with desk.topic("setpoint", int).subscribe(last_values=True) as events:
        assert (await events.receive(PATIENCE_S)).value == 21


async def check_messages(desk):
    handled = {ABSENT: [], INTERRUPTED: []}

    def handle(message):
        handled[message.to_agent].append(int(message.payload))

    for agent_id in handled:
        await desk.register_agent(agent_id, handler=handle)
    sender = await desk.register_agent()
    await sender.send(INTERRUPTED, b"10", durable=True)
    await until(lambda: 9 in handled[ABSENT] and 10 in handled[INTERRUPTED], "the last messages have arrived")
    assert handled == {ABSENT: list(range(10)), INTERRUPTED: [*UNHANDLED, 10]}


async def check_group_of_a_stopped_program(desk):
    """The group has no member, and only the journal of ``desk/3`` lists it."""
    await desk.topic("orders.new", int).publish(3, durable=True)
    async with desk.topic("orders.*", int).subscribe(queue="billing", durable=True) as events:
        assert (await events.receive(PATIENCE_S)).value == 3


async def check_bookmark(desk, home):
    packed = []

    @zmesh.subscriber("parcels", queue="packing", durable=True)
    async def pack(number: int) -> None:
        packed.append(number)

    await desk.serve(pack)
    async with open_node(home, "desk/till"):
        await until(lambda: 9 in packed, "the last event has arrived")
    assert packed == UNHANDLED


async def check_home(home, visits):
    async with open_node(home) as desk:
        assert desk.node_id == "desk"
        await check_first_reads(desk, visits)
        await check_group_of_a_stopped_program(desk)
        await check_messages(desk)
        await check_bookmark(desk, home)


@pytest.mark.parametrize("name", VISITS)
def test_the_homes_of_0_10_open_whole(unpack, name):
    run(check_home(unpack("a731fc87/homes.tar.gz", NEXT_DAY) / name, VISITS[name]))


async def add_messages_that_name_a_node(home):
    """Pass rows of format 14 through the outbox of ``desk/2``, and leave them in the inbox of ``desk/3``."""
    async with open_node(home, "desk/2") as planner, open_node(home, "desk/3") as robot:
        await robot.register_agent(DRIVER, ["drive"], get_stuck)
        await planner.registry.wait_for_agent(DRIVER)
        sender = await planner.register_agent()
        for payload in b"left", b"right":
            await (await sender.send(DRIVE, payload, durable=True)).delivered()


async def check_messages_of_both_formats(home):
    got = []
    async with open_node(home) as desk:
        await check_messages(desk)
        # Only the added field keeps the messages from an agent that has their receiver's id, but not its capability.
        agent = await desk.register_agent(DRIVER, handler=lambda message: got.append(message.payload))
        await (await agent.send(DRIVER, b"by id", durable=True)).handled()
        assert got == [b"by id"]
        agent.capabilities = ["drive"]
        await until(lambda: len(got) == 3, "the messages that name a node have arrived")
    assert got == [b"by id", b"left", b"right"]


def test_the_journals_of_0_10_take_rows_of_format_14_and_open_whole_again(unpack):
    home = unpack("a731fc87/homes.tar.gz", NEXT_DAY) / "plain"
    run(add_messages_that_name_a_node(home))
    run(check_messages_of_both_formats(home))


def test_the_backup_of_0_10_restores_whole(unpack):
    folder = unpack("a731fc87/homes.tar.gz", NEXT_DAY)
    printed_by(folder / "restored", f"restore {folder}/plain.backup")
    run(check_home(folder / "restored", VISITS["plain"]))
