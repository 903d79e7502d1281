"""An agent for each account, on as many machines as you like. Each account is on one of them at a time.

python examples/accounts.py serve            # in two or three terminals
python examples/accounts.py pay alice 5      # in another one: prints the new balance, and which node has the account

Stop a server, or start one more: accounts move, and no payment fails or counts twice.
"""

from __future__ import annotations

import asyncio
import sys

import zmesh


class Account:
    """Its balance is in the strong store, so it does not depend on the node that has the agent."""

    def __init__(self, key: str, state: zmesh.StrongValue) -> None:
        self.key, self.state = key, state
        print(f"{key} is here")

    async def handle(self, message: zmesh.AgentMessage) -> bytes:
        """Book an amount, and answer with the balance."""
        balance = int(await self.state.get() or b"0") + int(message.payload)
        await self.state.put(b"%d" % balance)
        return b"%d" % balance

    def stop(self) -> None:
        """Called when the account moves to another node, or has been idle for long."""
        print(f"{self.key} leaves")


async def serve() -> None:
    """Offer a share of the accounts."""
    async with zmesh.AgentNetwork() as network:
        await network.coordinator.keyed("account", Account)
        print(f"{network.node_id} serves accounts")
        await asyncio.Event().wait()


async def pay(name: str, amount: int) -> None:
    """Pay into an account, or take out of it."""
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(client=True)) as network:
        accounts = await network.coordinator.keyed("account")
        answer = await accounts.request(name, b"%d" % amount)
        print(f"{name} has {answer.payload.decode()}, on {accounts.node_of(name)}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve"]:
            work = serve()
        case ["pay", name, amount] if amount.lstrip("-").isdecimal():
            work = pay(name, int(amount))
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(work)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
