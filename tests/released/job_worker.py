"""A worker of ``test_mixed_jobs.py``, which runs this module with today's zmesh and, as a program, with a released one.

The program's arguments are a home directory, a join string and the file of effects. It reads commands, one per line,
and answers each with a line of JSON.
"""

import asyncio
import json
import sys
from pathlib import Path

import zmesh


class Shop:
    """Every effect adds a line to a file that all workers share."""

    def __init__(self, effects: Path) -> None:
        self._effects = effects

    def act(self, job: str, effect: str) -> str:
        with self._effects.open("a") as file:
            print(job, effect, file=file)
        return effect

    @zmesh.function(durable=True)
    def pack(self, job: str) -> str:
        return self.act(job, "pack")

    @zmesh.function(durable=True)
    async def order(self, context: zmesh.Context, job: str, is_parallel: bool) -> list[str]:
        """Each question is a point at which the job can move."""
        done = [await context.step(self.act, job, "reserve")]
        done.append(await (await context.network.remote(self.pack).spawn(job)).result())
        await context.sleep(0.01)
        done.append(await context.input("First?", str))
        if is_parallel:
            done += await asyncio.gather(*(context.step(self.act, job, effect) for effect in ("charge", "bill")))
        else:
            done += [await context.step(self.act, job, effect) for effect in ("charge", "bill")]
        done.append(await context.input("Second?", str))
        done.append(await context.step(self.act, job, "ship"))
        done.append(await context.input("Third?", str))
        return done


async def main(home: str, join: str, effects: str) -> None:
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "patient", "voter": False}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=Path(home), join=join, **settings)) as network:
        shop = Shop(Path(effects))
        await network.serve(shop.pack)
        print(json.dumps(zmesh.__file__), flush=True)
        while words := (await asyncio.to_thread(sys.stdin.readline)).split():
            answer = None
            match words:
                case ["serve"]:
                    agent = await network.serve(shop.order)
                case ["rest"]:
                    await agent.close()
                case ["list", function]:
                    answer = {each.id: [each.state, each.obstacle] for each in await network.jobs.list(function)}
                case [method, function, job_id]:
                    answer = await getattr(network.jobs.get(function, job_id), method)()
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
