"""Homes in which version 0.9 cannot reach its own data, after two unnamed programs have stopped normally.

    python tests/released/stuck_homes.py write DIRECTORY && (cd DIRECTORY && tar -cJf ../stuck.tar.xz *)

was run with 2e01442d on a machine called ``desk``. With ``read HOME SECONDS``, this script starts a program in one of
those homes, and prints what the program gets within that time.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

import zmesh

QUORUM = zmesh.ConsistencyLevel.QUORUM
PACKER = 2
ORDERS = 10
# After this time, version 0.9 has moved its shards to the nodes that run.
SETTLING_S = 15


def program(home, preset="lan"):
    settings = {"listen": "tcp://127.0.0.1:0", "mdns": False, "preset": preset, "grace_period_s": 0.1}
    return zmesh.AgentNetwork(zmesh.NetworkConfig(home=home, **settings))


def subscribe(network, queue):
    return network.topic("orders", str).subscribe(queue=queue, durable=True)


# -- Each home is written by two programs, and the second stops last. --------------------------------------------------


async def write_counter(first, second):
    await first.state.counter("visits").add(2)
    await first.state.put("deleted", b"old")
    await asyncio.sleep(SETTLING_S)
    await first.leave_network()
    await second.state.counter("visits").add(3)
    await second.state.delete("deleted")
    await second.state.put("added", b"new")


async def write_quorum(first, second):
    await first.state.put("plan", b"old", consistency=QUORUM)
    await asyncio.sleep(SETTLING_S)
    await first.leave_network()
    await asyncio.sleep(SETTLING_S)
    await second.state.put("plan", b"new", consistency=QUORUM)


async def write_inbox(first, second):
    async def pack_three(message):
        if int(message.payload) >= 3:
            await asyncio.Event().wait()

    await second.register_agent(PACKER, handler=pack_three)
    for number in range(ORDERS):
        await first.send(PACKER, b"%d" % number, durable=True)
    await asyncio.sleep(SETTLING_S)
    await first.leave_network()


async def write_outbox(first, second):
    await first.leave_network()
    for number in range(ORDERS):
        await second.send(PACKER, b"%d" % number, durable=True)


async def write_group(first, second):
    await (await subscribe(first, "archive")).close()
    await first.leave_network()
    await (await subscribe(second, "billing")).close()


# -- One program reads each home, and retries nothing. -----------------------------------------------------------------


async def read_counter(network, _timeout_s):
    return await network.state.counter("visits").value(), sorted(await network.state.keys())


async def read_quorum(network, timeout_s):
    stored = await network.state.get("plan", consistency=QUORUM, timeout_s=timeout_s)
    await network.state.put("another", b"", consistency=QUORUM, timeout_s=timeout_s)
    return stored.data


async def read_orders(network, timeout_s):
    orders = []
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            async for message in await network.register_agent(PACKER):
                orders.append(int(message.payload))
                if orders[-1] == ORDERS - 1:
                    break
    return orders


async def read_group(network, timeout_s):
    await network.topic("orders", str).publish("tea", durable=True)
    async with subscribe(network, "billing") as orders:
        return (await orders.receive(timeout_s)).value


HOMES = {
    "counter": (write_counter, read_counter),
    "quorum": (write_quorum, read_quorum),
    "inbox": (write_inbox, read_orders),
    "outbox": (write_outbox, read_orders),
    "group": (write_group, read_group),
}


async def read(home, timeout_s):
    _, read_home = HOMES[home.name]
    async with program(home, "patient") as network:
        return await read_home(network, timeout_s)


async def write(directory):
    for name, (write_home, _) in HOMES.items():
        async with program(directory / name) as first, program(directory / name) as second:
            await second.registry.wait_for_nodes(2)
            await write_home(first, second)
    # Nodes create their disk reserves again, and must not dial ports that other programs may have by then.
    for path in [*directory.rglob("*reserve"), *directory.rglob("addresses")]:
        path.unlink()


if __name__ == "__main__":
    if sys.argv[1] == "write":
        asyncio.run(write(Path(sys.argv[2])))
    else:
        try:
            print(asyncio.run(read(Path(sys.argv[2]), float(sys.argv[3]))))
        except zmesh.NetworkError as error:
            print(type(error).__name__)
