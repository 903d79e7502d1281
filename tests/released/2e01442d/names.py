"""Nodes of one machine that stop and start, with the names and the mail that 0.9.0 gave them. Do not change it."""

import asyncio
import re
from contextlib import AsyncExitStack

import zmesh

TIMEOUT_S = 60.0
CLERK = 7


def node(name=None):
    return zmesh.AgentNetwork(zmesh.NetworkConfig(node_id=name))


def names_of(nodes):
    return [re.sub("^[^/]+", "MACHINE", each.node_id) for each in nodes]


async def run_three_programs():
    """The programs stop in the order of their starts, and each writes until then."""
    async with AsyncExitStack() as stack:
        programs = [await stack.enter_async_context(node()) for _ in range(3)]
        print("names:", names_of(programs))
        for each in programs:
            await each.state.counter("visits").add()
            await each.leave_network()


async def leave_mail_with_a_named_node():
    async with node() as first:
        print("members:", names_of(first.registry.nodes()))
        sender = await first.register_agent(1)
        async with node(f"{first.node_id}/office") as office:
            await office.register_agent(CLERK)
            await first.registry.wait_for_agent(CLERK, timeout_s=TIMEOUT_S)
            receipt = await sender.send(CLERK, b"old", durable=True)
            await receipt.delivered()
    async with node() as first:
        payloads = asyncio.Queue()

        def receive(message):
            payloads.put_nowait(message.payload)

        clerk = await first.register_agent(CLERK, handler=receive)
        receipt = await clerk.send(CLERK, b"new", durable=True)
        await receipt.handled(TIMEOUT_S)
        print("mail of another node:", await payloads.get())
        await clerk.close()
        async with node(f"{first.node_id}/office") as office:
            await office.register_agent(CLERK, handler=receive)
            print("mail of the named node:", await payloads.get())


async def main():
    await run_three_programs()
    await run_three_programs()
    await leave_mail_with_a_named_node()


zmesh.run(main())
