"""Format 14, as 0.11 wrote it: durable messages for a capability on a named node, and a revoked machine's dead letters.

The archive has the home ``plain`` of the machine ``desk``, and its backup. Two agents of ``desk`` were sent five
messages each, and read none. Those of the first were for its capability. The sender of the others was then revoked.
"""

import pytest

from tests.released.test_format_13 import open_node
from tests.released.test_stored import MUCH_LATER, NEXT_DAY, printed_by
from tests.support.real_meshes import run, until

VALVE, DOOR = 7, 20
PAYLOADS = [b"0", b"1", b"2", b"3", b"4"]

pytestmark = pytest.mark.slow


async def check_capability(desk):
    got = []
    agent = await desk.register_agent(VALVE, handler=lambda message: got.append(message.payload))
    await (await agent.send(VALVE, b"by id", durable=True)).handled()
    assert got == [b"by id"]
    agent.capabilities = ["valve"]
    await until(lambda: len(got) > len(PAYLOADS), "the messages for the capability have arrived")
    assert got == [b"by id", *PAYLOADS]


async def check_dead_letters(desk):
    got = []
    agent = await desk.register_agent(DOOR, handler=lambda message: got.append(message.payload))
    await (await agent.send(DOOR, b"before the replay", durable=True)).handled()
    assert got == [b"before the replay"]
    letters = await desk.dead_letters()
    assert [each.from_node for each in letters] == ["laptop"] * len(PAYLOADS)
    await desk.replay_dead_letters([each.letter for each in letters])
    await until(lambda: len(got) > len(PAYLOADS), "the replayed messages have arrived")
    assert got == [b"before the replay", *PAYLOADS]


async def check_home(home):
    async with open_node(home) as desk:
        await check_capability(desk)
        await check_dead_letters(desk)


@pytest.mark.parametrize("days", [NEXT_DAY, MUCH_LATER])
def test_the_home_of_0_11_opens_whole(unpack, days):
    run(check_home(unpack("b80be998/homes.tar.gz", days) / "plain"))


def test_the_backup_of_0_11_restores_whole(unpack):
    folder = unpack("b80be998/homes.tar.gz", NEXT_DAY)
    printed_by(folder / "restored", f"restore {folder}/plain.backup")
    run(check_home(folder / "restored"))
