"""Format 11, as 0.8 wrote it: former writers, causal CRDTs, the ages of leases, and a container's messages.

The archive has the home ``plain`` of the machine ``vault``, and its backup. The node ``vault/stale`` has a copy of the
shards from before the last two writers and a removal. ``vault/till`` has missed the acknowledgement of a handled
message. The container ``web`` is gone, and the policy admits its messages only by the role in its certificate.
"""

import asyncio

import pytest

import zmesh
from tests.released.test_stored import NEXT_DAY, printed_by
from tests.support.real_meshes import PATIENCE_S, run, until

CAUSAL = zmesh.ConsistencyLevel.CAUSAL
WRITERS = 40
ORDERS = 200

pytestmark = pytest.mark.slow


def open_node(home, name, **settings):
    settings |= {"listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient", "grace_period_s": 0.1}
    config = zmesh.NetworkConfig(home=home, mesh="kept", node_id=name, voter=name == "vault", **settings)
    return zmesh.AgentNetwork(config)


async def until_it_returns(read, expected):
    reading = asyncio.ensure_future(read())

    def has_returned():
        nonlocal reading
        if reading.done() and reading.result() != expected:
            reading = asyncio.ensure_future(read())
        return reading.done()

    await until(has_returned, f"{read} returns {expected}")


async def check_former_writers(state, visits):
    async def guests():
        return sorted(await state.set("guests").value())

    async def last():
        await state.get("last", consistency=CAUSAL)
        return {sibling.data: len(sibling.vector_clock) for sibling in await state.siblings("last")}

    await until_it_returns(state.counter("visits").value, visits)
    await until_it_returns(guests, list(range(1, WRITERS)))
    await until_it_returns(last, {b"long history": WRITERS + 1})


async def check_causal_crdts(state):
    assert await state.counter("counter", consistency=CAUSAL).value() == 3
    assert await state.flag("flag", consistency=CAUSAL).value() is True
    assert await state.register("register", consistency=CAUSAL).value() == "on"
    assert await state.multi_register("multi_register", consistency=CAUSAL).value() == ["on"]
    assert await state.set("set", consistency=CAUSAL).value() == ["a"]
    assert await state.map("map", consistency=CAUSAL).value() == {"a": 1}


async def check_messages_of_the_container(bank, message_ids):
    messages = []
    await bank.register_agent(7, ["bank"], messages.append)
    await until(lambda: len(messages) >= 2, "both messages have arrived")
    assert [message.payload for message in messages] == [b"received", b"waiting"]
    assert [message.message_id for message in messages] == message_ids
    assert [message.durable_id for message in messages] == message_ids
    assert {message.sender_node for message in messages} == {"web"}


async def check_backlog(bank):
    async with bank.topic("orders.*", int).subscribe(queue="billing", durable=True) as events:
        for number in range(ORDERS):
            event = await events.receive(PATIENCE_S)
            assert (event.topic, event.value) == (f"orders.{number % 3}", number)
            assert event.publisher == ("web" if number % 10 == 0 else "vault")


async def check_ended_pair(bank, till):
    messages = []
    await bank.register_agent(9, handler=messages.append)
    sender = await till.register_agent(5)
    await sender.send(9, b"new", durable=True)
    await until(lambda: messages, "a message has arrived")
    assert messages[0].payload == b"new", "the handled message was repeated"


async def check_home(home):
    async with open_node(home, "vault") as vault:
        state = vault.state
        message_ids = await state.strong("ids", list, timeout_s=PATIENCE_S).get()
        await check_former_writers(state, WRITERS)
        await check_causal_crdts(state)
        async with open_node(home, "vault/stale") as stale:
            await stale.state.counter("visits").add()
            await check_former_writers(stale.state, WRITERS + 1)
            await check_former_writers(state, WRITERS + 1)
        async with open_node(home, "vault/bank") as bank, open_node(home, "vault/till") as till:
            await check_messages_of_the_container(bank, message_ids)
            await check_backlog(bank)
            await check_ended_pair(bank, till)
        # This key had used 144 s of its 150 s. Without its stored age, it would outlast the test's patience.
        await until_it_returns(state.strong("old", int).get, None)
        assert await state.strong("young", int).get() == 1


def test_the_home_of_0_8_opens_whole(unpack):
    run(check_home(unpack("946fe9f2/homes.tar.gz", NEXT_DAY) / "plain"))


def test_the_backup_of_0_8_restores_whole(unpack):
    folder = unpack("946fe9f2/homes.tar.gz", NEXT_DAY)
    printed_by(folder / "restored", f"restore {folder}/plain.backup")
    run(check_home(folder / "restored"))
