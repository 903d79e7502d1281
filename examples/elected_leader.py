"""Several programs elect a leader; when it ends, another one takes over.

python examples/elected_leader.py ann         # in one terminal
python examples/elected_leader.py bob         # in another, and so on; then kill the leader
python examples/elected_leader.py             # who leads? Prints each new leader

After Ctrl-C, the next leader takes over immediately. After SIGKILL, it takes over when the 3 s lease expires.
"""

from __future__ import annotations

import sys

import zmesh


async def stand(name: str) -> None:
    """Campaign for leadership, and campaign again after losing it."""
    async with zmesh.AgentNetwork() as network:
        print(f"{name} is there")
        while True:
            async with network.coordinator.leader("choir").lead(name.encode(), ttl_s=3.0) as term:
                print(f"{name} leads, in term {term.fencing_token}")
                await term.lost()  # This returns when leadership is lost, for example in a partition.
            print(f"{name} no longer leads")


async def watch() -> None:
    """Print who leads."""
    async with zmesh.AgentNetwork() as network:
        async for leader in network.coordinator.leader("choir").watch():
            print("no leader" if leader is None else f"led by {leader.value.decode()}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            work = watch()
        case [singer]:
            work = stand(singer)
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(work)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
