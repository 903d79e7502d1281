"""Both sides of ``test_mixed_typed_api.py``: topics, actors, state, job output, dispatchers and large values.

As a program, it is the node ``old``. Its arguments are a home directory and a join string.
"""

import asyncio
import json
import sys
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import zmesh

TIMEOUT_S = 60.0
# A value of this size is stored in chunks.
LARGE = bytes(range(256)) * 2400


@dataclass
class Note:
    author: str


@zmesh.actor
@dataclass
class Album:
    photos: bytes = b""

    @zmesh.function
    def add(self, context: zmesh.Context, photo: bytes) -> tuple[str, int]:
        self.photos += photo
        return context.network.node_id, len(self.photos)


def mirror(context: zmesh.Context, data: bytes) -> bytes:
    context.emit("step")
    return data[::-1]


@zmesh.function(durable=True)
async def edit(context: zmesh.Context, data: bytes) -> bytes:
    context.emit(Note(context.network.node_id))
    return await context.step(mirror, context, data)


@zmesh.function(durable=True, concurrency=1)
async def where(context: zmesh.Context) -> str:
    return context.network.node_id


class TypedPeer:
    def __init__(self, network: zmesh.AgentNetwork, other: str) -> None:
        self.network = network
        self.name = network.node_id
        self.other = other

    async def exchange(self) -> dict[str, object]:
        """Offer everything, use what the other node offers, and return what was seen."""
        network = self.network
        await network.serve(Album)
        await network.serve(edit, name=f"{self.name}_edit")
        # The first worker of a function becomes its dispatcher, so each version is the dispatcher of one function.
        await network.serve(where, name=f"dispatched_by_{self.name}")
        await (await network.remote(f"dispatched_by_{self.name}").spawn()).result(TIMEOUT_S)
        await network.topic(f"{self.name}.retained", Note).publish(Note(self.name), key="last", retain=True)
        await network.state.strong(f"{self.name}/note", Note, timeout_s=TIMEOUT_S).put(Note(self.name))
        await network.state.map("notes", Note).set(self.name, Note(self.name))
        async with network.topic(f"{self.name}.news", Note).subscribe(queue="readers", durable=True) as news:
            await self._meet("offered")
            await network.serve(where, name=f"dispatched_by_{self.other}")
            seen = await self._use_topics(news) | await self._use_state() | await self._use_jobs()
            seen |= await self._use_actors()
            await self._meet("finished")
        return seen

    async def _meet(self, point: str) -> None:
        """Wait until both nodes have reached this point."""
        await self.network.register_agent(None, [f"{self.name}_{point}"])
        await self.network.registry.wait_for_capability(f"{self.other}_{point}", timeout_s=TIMEOUT_S)

    async def _use_topics(self, news: zmesh.Subscription[Note]) -> dict[str, object]:
        for durable in (False, True):
            await self.network.topic(f"{self.other}.news", Note).publish(Note(self.name), durable=durable)
        events = [await news.receive(TIMEOUT_S) for _ in range(2)]
        async with self.network.topic(f"{self.other}.retained", Note).subscribe(last_values=True) as retained:
            last = await retained.receive(TIMEOUT_S)
        return {
            "events": sorted([event.value.author, bool(event.durable_id)] for event in events),
            "retained": [last.key, last.value.author],
        }

    async def _use_state(self) -> dict[str, object]:
        state = self.network.state
        async for notes in state.map("notes", Note).watch(timeout_s=TIMEOUT_S):
            if self.other in notes:
                break
        note = await state.strong(f"{self.other}/note", Note, timeout_s=TIMEOUT_S).get()
        return {"state": [notes[self.other].author, note.author]}

    async def _use_jobs(self) -> dict[str, object]:
        job = await self.network.remote(f"{self.other}_edit").spawn(data=LARGE)
        output = [[item.step, item.value] async for item in job.stream()]
        shared = self.network.remote(f"dispatched_by_{self.other}")
        workers = set()
        while len(workers) < 2:
            jobs = await asyncio.gather(*(shared.spawn() for _ in range(4)))
            workers.update([await each.result(TIMEOUT_S) for each in jobs])
        return {"output": output, "large result": await job.result(TIMEOUT_S) == LARGE[::-1]}

    async def _use_actors(self) -> dict[str, object]:
        """Find a key that the other node owns, and give it a large state."""
        for number in count():
            key = f"{self.name} {number}"
            add = self.network.remote(Album.add, key=key, timeout_s=TIMEOUT_S)
            owner, _ = await add(b"")
            if owner == self.other:
                break
        await add(LARGE)
        stored = await self.network.state.strong(f"Album/{key}", Album, timeout_s=TIMEOUT_S).get()
        return {"large actor": stored.photos == LARGE}


async def main(home: str, join: str) -> None:
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient"}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=Path(home), join=join, **settings)) as network:
        print(zmesh.__file__, flush=True)
        print(json.dumps(await TypedPeer(network, "new").exchange()), flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
