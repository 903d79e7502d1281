"""Measures how the cost of a gateway request grows with the number of functions in the mesh.

Run: ``python perf/many_functions.py``.

One node starts with two functions, and is measured again with 100 and 1,000 extra durable functions. The cost is the
CPU time of the node's event loop per request.

Only the case ``find/chosen`` should get slower. It looks up a job by a user-defined id. Such an id does not identify
the job's function, so the lookup must try every function.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Final, NamedTuple

from harness.runner import at_least, run_script, script_parser

import zmesh
from zmesh.base.model import now_ms
from zmesh.gateway.limits import Limits
from zmesh.gateway.server import ServerSettings, serving
from zmesh.security import Tokens

RUNS: Final = 3
UNLIMITED: Final = Limits(requests_per_s=1e9)


class Case(NamedTuple):
    path: str
    body: object = None


async def double(number: int) -> int:
    return 2 * number


@zmesh.function(durable=True)
async def triple(number: int) -> int:
    return 3 * number


def cases(generated_id: str, chosen_id: str) -> dict[str, Case]:
    def rpc(method: str, **params: object) -> object:
        return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}

    message = {"messageId": "m", "role": "ROLE_USER", "parts": [{"data": {"number": 1}}]}
    return {
        "call/http": Case("/v1/request/double", {"number": 1}),
        "call/mcp": Case("/mcp?functions=*", rpc("tools/call", name="double", arguments={"number": 1})),
        "call/a2a": Case("/a2a/double/", rpc("SendMessage", message=message)),
        "spawn/http": Case("/v1/jobs/triple", {"number": 1}),
        "status/http": Case(f"/v1/jobs/triple/{chosen_id}"),
        "find/generated": Case(f"/v1/jobs?id={generated_id}"),
        "find/chosen": Case(f"/v1/jobs?id={chosen_id}"),
    }


def send(url: str, token: str, case: Case, count: int) -> None:
    body = None if case.body is None else json.dumps(case.body).encode()
    request = urllib.request.Request(url + case.path, body, {"Authorization": f"Bearer {token}"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(count):
        with opener.open(request) as response:
            answer = response.read()
        if answer == b"[]" or b'"error":' in answer or b'"isError":true' in answer:
            raise RuntimeError(f"{case.path} has answered {answer!r}")


async def cost_ms(url: str, token: str, case: Case, count: int) -> float:
    """Return the event loop's CPU time per request, in the fastest of several runs."""
    costs = []
    for _ in range(RUNS):
        began = time.thread_time()
        await asyncio.to_thread(send, url, token, case, count)
        costs.append(1000 * (time.thread_time() - began) / count)
    return min(costs)


async def measure(home: Path, sizes: list[int], count: int) -> dict[str, list[float]]:
    config = zmesh.NetworkConfig(home=home, listen="tcp://127.0.0.1:0", mdns=False, preset="patient")
    costs: dict[str, list[float]] = {}
    async with zmesh.AgentNetwork(config) as network, serving(network, ServerSettings(limits=UNLIMITED)) as url:
        token, _ = Tokens(home / config.mesh_name).make("perf", now_ms(), 3600.0)
        await network.serve(double)
        await network.serve(triple)
        generated = await network.jobs.spawn("triple", b'{"number": 1}', owner="perf")
        chosen = await network.jobs.spawn("triple", b'{"number": 1}', job_id="perf:order-7", owner="perf")
        served = 0
        for size in sizes:
            for number in range(served, size):
                await network.serve(triple, name=f"other{number}")
                await (await network.jobs.spawn(f"other{number}", b'{"number": 1}')).result()
            served = size
            for name, case in cases(generated.id, chosen.id).items():
                costs.setdefault(name, []).append(await cost_ms(url, token, case, count))
    return costs


def main(argv: list[str]) -> int:
    parser = script_parser(__doc__)
    parser.add_argument("--functions", type=at_least(10), default=1000, help="maximum to serve (default: 1000)")
    parser.add_argument("--requests", type=at_least(1), default=50, help="requests per run (default: 50)")
    options = parser.parse_args(argv)
    sizes = [0, options.functions // 10, options.functions]
    with tempfile.TemporaryDirectory() as home:
        costs = asyncio.run(measure(Path(home), sizes, options.requests))
    print(f"{'other functions':16}" + "".join(f"{size:>18,}" for size in sizes))
    for name, row in costs.items():
        print(f"{name:16}" + "".join(f"{cost:8.2f} ms ({cost / row[0]:3.1f}x)" for cost in row))
    return 0


if __name__ == "__main__":
    run_script(main)
