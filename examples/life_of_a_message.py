"""Tracks messages through their receipts, overflows a mailbox, and asks the node why a message was lost.

Run: ``python examples/life_of_a_message.py``. Both nodes run in one process, and the receiver is deliberately slow.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from pathlib import Path

import zmesh

SENDER, SLOW = 1, 2


async def slow(message: zmesh.AgentMessage) -> None:
    """Handle messages slowly, and fail on the payload ``nonsense``."""
    await asyncio.sleep(0.05)
    if message.payload == b"nonsense":
        raise ValueError("what is this?")


def config(home: Path, node_id: str) -> zmesh.NetworkConfig:
    """Return the configuration of a node that is reachable only on this machine."""
    return zmesh.NetworkConfig(
        home=home, node_id=node_id, listen="tcp://127.0.0.1:0", mdns=False, handler_concurrency=1
    )


async def follow(receipt: zmesh.Receipt, name: str) -> None:
    """Print each state that a message reaches."""
    print(f"{name}: {receipt.state}")
    await receipt.sent()
    await receipt.delivered()
    print(f"{name}: {receipt.state}")
    try:
        await receipt.handled()
    except zmesh.MessageFailed as failed:
        print(f"{name}: {receipt.state} ({failed.cause}: {failed.error})")
    else:
        print(f"{name}: {receipt.state}")


async def main() -> None:
    with tempfile.TemporaryDirectory() as home:
        lamp = zmesh.AgentNetwork(config(Path(home), "lamp"))
        desk = zmesh.AgentNetwork(config(Path(home), "desk"))
        async with lamp:
            await desk.join_network(lamp.info().addresses)
            # The mailbox holds ten messages. Further messages are rejected, and their sender is notified.
            await lamp.register_agent(SLOW, handler=slow, mailbox_limit=10, overflow=zmesh.Overflow.FAIL)
            sender = await desk.register_agent(SENDER)
            await desk.registry.wait_for_agent(SLOW)
            await (await sender.send(SLOW, b"")).handled()  # The first message also opens the connection.

            await follow(await sender.send(SLOW, b"hello"), "hello")
            await follow(await sender.send(SLOW, b"nonsense"), "nonsense")

            receipts = [await sender.send(SLOW, b"%d" % number) for number in range(20)]
            urgent = await sender.send(SLOW, b"now!", priority=zmesh.MessagePriority.HIGH)
            await asyncio.gather(*(receipt.delivered() for receipt in receipts), return_exceptions=True)
            refused = [receipt for receipt in receipts if receipt.cause == "overflow"]
            print(f"{len(refused)} of {len(receipts)} were refused")
            await urgent.handled()
            waiting = sum(receipt.state is zmesh.MessageState.DELIVERED for receipt in receipts)
            print(f"the urgent one was handled while {waiting} waited")

            why = await desk.why(refused[0].message_id)
            print(f"why: {why.state}, {why.cause}")
            print(f"what to do: {why.advice}")
            for loss in lamp.losses():
                print(f"lost on lamp: {loss.count} message(s), {loss.cause}")
            await desk.leave_network()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        zmesh.run(main())
