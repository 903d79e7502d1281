"""A resource that uses fencing tokens to reject writers that have lost their lock without noticing.

python examples/fenced_resource.py guard          # in one terminal: has the resource
python examples/fenced_resource.py write ann      # in another: writes as long as it holds the lock
python examples/fenced_resource.py write bob      # in a third: waits for the lock

After a few seconds, suspend ann with Ctrl-Z, and bob soon gets the lock. Then resume ann with ``fg``: her next write
has a stale token, and is rejected. Checking the lock is not enough, because it can expire just after the check.
"""

from __future__ import annotations

import asyncio
import os
import sys

import zmesh

GUARD = zmesh.Capability("guard")


async def guard() -> None:
    """Accept a write if its token is the highest so far."""
    highest = 0

    def write(message: zmesh.AgentMessage) -> bytes:
        nonlocal highest
        token, _, text = message.payload.decode().partition(" ")
        if int(token) < highest:
            print(f"refused {text}: token {token} is old")
            raise PermissionError(f"token {token} is old, {highest} has been here")
        highest = int(token)
        print(f"{text}, token {token}")
        return b"written"

    async with zmesh.AgentNetwork() as network:
        await network.register_agent(os.getpid(), [GUARD.name], write)
        print("guarding the resource; Ctrl-C stops it")
        await asyncio.Event().wait()


async def write(name: str) -> None:
    """Write whenever the lock is held."""
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent(os.getpid())
        await network.registry.wait_for_capability(GUARD.name)
        while True:
            async with network.coordinator.lock("resource", ttl_s=2.0) as lock:
                print(f"{name} holds the lock, token {lock.fencing_token}")
                while lock.is_held:
                    # If the process is suspended here, the lock may expire. The write below still happens, because
                    # ``is_held`` has already been checked.
                    await asyncio.sleep(0.5)
                    try:
                        await agent.request(GUARD, f"{lock.fencing_token} {name} was here".encode())
                    except zmesh.HandlerFailed as error:
                        print(f"{name} was refused: {error}")
            print(f"{name} has lost the lock")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["guard"]:
            work = guard()
        case ["write", writer]:
            work = write(writer)
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(work)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
