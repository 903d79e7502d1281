"""Send many small messages without waiting, and wait only for the receipt of the last one.

    python examples/fast_sender.py              # both ends, in two processes on this machine
    python examples/fast_sender.py 10_000_000   # sets the number of messages

Messages to one agent arrive in the order they were sent, so the last one's acknowledgement covers all before it.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import sys
import time

import zmesh

MESSAGES = int(sys.argv[1]) if len(sys.argv) > 1 else 500_000
PAYLOAD = b"x" * 64
RECEIVER_ID = 100


async def receive() -> None:
    """Count messages until all have arrived."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent(RECEIVER_ID)
        received = 0
        async for _message in agent:
            received += 1
            if received == MESSAGES:
                print(f"received all {received:,} messages")
                return


async def send() -> None:
    """Send all messages, and wait for the last acknowledgement."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent(os.getpid())
        await network.registry.wait_for_agent(RECEIVER_ID)
        start = time.perf_counter()
        for _ in range(MESSAGES - 1):
            await agent.send(RECEIVER_ID, PAYLOAD)  # This only waits if the receiver falls behind.
        receipt = await agent.send(RECEIVER_ID, PAYLOAD)
        await receipt.delivered(timeout_s=60.0)  # This raises PeerLost if the receiver has died.
        elapsed_s = time.perf_counter() - start
        print(f"sent {MESSAGES:,} messages, encrypted and acknowledged: {MESSAGES / elapsed_s:,.0f} a second")


def run_receiver() -> None:
    """Run the receiver in the child process."""
    with contextlib.suppress(KeyboardInterrupt):
        zmesh.run(receive())


if __name__ == "__main__":
    receiver = multiprocessing.get_context("spawn").Process(target=run_receiver, daemon=True)
    receiver.start()
    with contextlib.suppress(KeyboardInterrupt):
        zmesh.run(send())
        receiver.join()
