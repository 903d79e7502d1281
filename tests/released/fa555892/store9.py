"""The program whose jobs, events and values are in ``homes.tar.gz``. Do not change it, nor the name of its module.

When the archive was written, the jobs called their tools and URLs in the opposite order, and at another time. Here
every tool and server decides otherwise, so only the history gives the expected results.
"""

import time
import uuid
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import httpx

import zmesh

KEY = "sk-made-up-7f3a9c1e5b2d"
refunds = []


@dataclass(frozen=True)
class Opened:
    door: str


@dataclass(frozen=True)
class Closed:
    door: str


@zmesh.as_step
async def tool(value: object, _when: float) -> str:
    return "called again"


async def grow(rows: list) -> None:
    pass


async def complain() -> None:
    raise LookupError("called again")


async def end() -> None:
    pass


def server(request: httpx.Request) -> httpx.Response:
    return httpx.Response(200, text="asked again")


async def swapped(context: zmesh.Context) -> object:
    return sorted([[order, await tool(order, time.time())] for order in (42, 17)])


async def ignored(context: zmesh.Context) -> object:
    """Only what does not count has changed. Another hash, or another rule for what counts, would block the job."""
    now, fresh = datetime.now(), uuid.uuid4()
    values = [now, f"backup-{now:%Y%m%d-%H%M%S}.tar", {"request_id": str(fresh), "order_id": 17, "nonce": fresh.hex}]
    values += [
        f"Summarize the ticket {fresh} of 2027-02-03",
        {"role": "user", "content": "Grüß dich", "id": str(fresh)},
    ]
    values += [Opened("front"), Decimal("1.10"), uuid.UUID(int=7), {"b", "a"}, b"\xff", [1.5, None, True], "x" * 40_000]
    return {(await tool(value, time.time()))[:8] for value in values} == {"recorded"}


async def http(context: zmesh.Context) -> object:
    options = {"base_url": "http://shop.invalid", "headers": {"x-api-key": KEY}, "trust_env": False}
    async with zmesh.step_transport(httpx.AsyncClient(transport=httpx.MockTransport(server), **options)) as client:
        login, denied = await client.post("/login", json={"nonce": uuid.uuid4().hex}), await client.get("/denied")
        pages = [[path, (await client.get(path, params={"ts": time.time()})).text] for path in ("/2", "/1")]
        try:
            await context.step(complain)
        except LookupError as error:
            return [login.text, denied.status_code, denied.text, sorted(pages), client.cookies["visit"], str(error)]


async def large(context: zmesh.Context) -> object:
    """This argument is tracked only in part."""
    rows = [[number] for number in range(20_000)]
    await context.step_with(id="grow")(grow, rows)
    return rows[-2:]


async def other(context: zmesh.Context) -> object:
    """The recorded call has the argument 17."""
    return await tool(99, time.time())


@zmesh.function(durable=True)
async def story(context: zmesh.Context, name: str) -> object:
    said = await globals()[name](context)
    await context.step(end)
    return said


@zmesh.function(durable=True)
async def patient(context: zmesh.Context) -> str:
    """The error of an outage has escaped, so the job waits for a worker of ``late``."""
    return await context.step(context.network.remote("late", timeout_s=2))


@zmesh.function
def late() -> str:
    return "served"


@zmesh.actor
@dataclass
class Lamp:
    level: int = 9  # The default was 5.

    @zmesh.function
    def dim(self, level: int | None = None) -> int:
        self.level = level or self.level
        return self.level


@zmesh.subscriber("refunds", queue="clerks", durable=True)
def refund(count: int) -> None:
    refunds.append(count)
