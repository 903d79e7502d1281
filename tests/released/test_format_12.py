"""Format 12, as 0.9 wrote it: a lost ``CAUSAL`` write, and the messages, bookmarks and dead letters of containers.

The archive has the home ``plain`` of the machine ``vault``, and its backup. The value of ``report`` depends on a write
to ``status`` that was lost with its container. The node ``vault/till`` sent ten messages to each of two containers, and
left when two had been handled. After that, message 3 failed, and both containers stopped at message 6. Only one of them
left a bookmark.
"""

import pytest

from tests.released.test_format_11 import CAUSAL, open_node, until_it_returns
from tests.released.test_stored import NEXT_DAY, printed_by
from tests.support.real_meshes import PATIENCE_S, run, until

# The agents of the containers. The only message of the second failed while its sender was running.
BOOKMARKED, FAILING, WITHOUT_BOOKMARK = 7, 8, 9
UNHANDLED = {BOOKMARKED: [6, 7, 8, 9], FAILING: [], WITHOUT_BOOKMARK: []}
DEAD = {BOOKMARKED: [3], FAILING: [0], WITHOUT_BOOKMARK: list(range(2, 10))}
# Without the stored record, a node would give up on the lost write again after 30 s.
READ_TIMEOUT_S = 20

pytestmark = pytest.mark.slow


async def check_lost_write(state):
    for key, data in ("report", b"later"), ("status", b"survived"):
        assert (await state.get(key, consistency=CAUSAL, timeout_s=READ_TIMEOUT_S)).data == data
    assert sorted(await state.keys()) == ["ids", "report", "status"]


async def check_messages(till, successor, number_by_id):
    handled = {agent_id: [] for agent_id in UNHANDLED}

    def handle(message):
        assert number_by_id[message.message_id] == int(message.payload)
        handled[message.to_agent].append(int(message.payload))

    async def dead_numbers():
        letters = await till.dead_letters()
        return {to: sorted(number_by_id[each.message_id] for each in letters if each.to_agent == to) for to in DEAD}

    for agent_id in handled:
        await successor.register_agent(agent_id, handler=handle)
    await until(lambda: handled == UNHANDLED, "the messages behind the bookmark have arrived")
    await until_it_returns(dead_numbers, DEAD)
    letters = await till.dead_letters()
    assert [each.attempts for each in letters if "no such account" in each.error] == [2]
    await till.replay_dead_letters([each.letter for each in letters])
    await until(lambda: handled == {to: UNHANDLED[to] + DEAD[to] for to in DEAD}, "the dead letters have arrived")


async def check_failed_event(vault, successor):
    async def failures():
        return [(each.attempts, "no such price" in each.error) for each in await vault.dead_letters()]

    async with successor.topic("orders.*", dict[str, int]).subscribe(queue="billing", durable=True) as events:
        await until_it_returns(failures, [(2, True)])
        await vault.replay_dead_letters([each.letter for each in await vault.dead_letters()])
        event = await events.receive(PATIENCE_S)
        assert (event.topic, event.value) == ("orders.new", {"apples": 3})


async def check_home(home):
    async with open_node(home, "vault") as vault:
        await check_lost_write(vault.state)
        number_by_id = await vault.state.key("ids", dict[str, int]).get()
        container = open_node(home.with_name("container"), "successor", join=vault.invite(ephemeral=True))
        async with open_node(home, "vault/till") as till, container as successor:
            await successor.registry.wait_for_nodes(3, timeout_s=PATIENCE_S)
            await check_lost_write(successor.state)
            await check_messages(till, successor, number_by_id)
            await check_failed_event(vault, successor)


def test_the_home_of_0_9_opens_whole(unpack):
    run(check_home(unpack("2e01442d/homes.tar.gz", NEXT_DAY) / "plain"))


def test_the_backup_of_0_9_restores_whole(unpack):
    folder = unpack("2e01442d/homes.tar.gz", NEXT_DAY)
    printed_by(folder / "restored", f"restore {folder}/plain.backup")
    run(check_home(folder / "restored"))
