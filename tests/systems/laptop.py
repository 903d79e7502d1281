"""What the two Macs of ``test_macos.py`` run: the functions of their nodes, and as a program, a user of the rest."""

import asyncio
import multiprocessing
import sys

import zmesh

LARGE = bytes(range(256)) * 12_000


@zmesh.function
def greet(name: str) -> str:
    return f"Hello, {name}, from {sys.platform}!"


@zmesh.function(durable=True)
def report(topic: str) -> str:
    return f"A report on {topic}"


async def main(role: str) -> None:
    """The listener prints what it gets. The speaker runs on the other machine."""
    async with zmesh.AgentNetwork() as network:
        if role == "listener":
            agent = await network.register_agent(7)
            await agent.join_group("pictures")
            print("listening", flush=True)
            async for message in agent:
                print("got", "the picture" if message.payload == LARGE else message.payload.decode(), flush=True)
        await network.registry.wait_for_agent(7, 60)
        agent = await network.register_agent()
        await (await agent.send(7, b"a durable message", durable=True)).delivered(60)
        await (await agent.publish("pictures", LARGE)).delivered(60)
        await network.state.put("plan", b"go home", consistency=zmesh.ConsistencyLevel.QUORUM)
        job = await network.remote(report).spawn("tides")
        print(await job.result(), flush=True)
        child = multiprocessing.Process(target=call_from_a_worker)
        child.start()
        await asyncio.to_thread(child.join)


def call_from_a_worker() -> None:
    print(zmesh.connect().remote(greet)(multiprocessing.get_start_method()), flush=True)


if __name__ == "__main__":
    zmesh.run(main(sys.argv[1]))
