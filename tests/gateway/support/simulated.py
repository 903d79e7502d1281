"""A gateway on a simulated node, for tests that are about time: minutes pass in milliseconds.

Its clients call the ASGI application directly, so that they also decide exactly when they read.
"""

import asyncio
import functools
import inspect
import json

from tests.gateway.support.gateways import new_token
from zmesh import AgentNetwork, NetworkConfig
from zmesh.base.config import PLAIN_SETTINGS
from zmesh.base.model import now_ms
from zmesh.gateway import app
from zmesh.gateway.limits import Limits
from zmesh.security.tokens import Tokens
from zmesh.testing import Simulation, direct

LONGEST_S = 2000.0  # of simulated time, for one test


class Exchange:
    """One connection to an ASGI application. ``said`` goes to it, and ``heard`` has room for one message from it."""

    def __init__(self, application, kind, target, headers, **more):
        path, _, query = target.partition("?")
        scope = {
            "type": kind,
            "asgi": {"spec_version": "2.4"},
            "path": path,
            "query_string": query.encode(),
            "headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()],
            **more,
        }
        self.said = asyncio.Queue()
        self.heard = asyncio.Queue(1 if kind == "http" else 0)
        self.task = asyncio.ensure_future(application(scope, self.said.get, self.heard.put))

    def write(self, part, *, is_last=False):
        self.said.put_nowait({"type": "http.request", "body": part, "more_body": not is_last})

    async def status(self):
        return (await self.heard.get())["status"]

    async def part(self):
        return (await self.heard.get())["body"]

    async def event(self):
        """The name and the data of the next server-sent event."""
        while (part := await self.part()).startswith(b":"):
            pass
        name, data = (line.partition(": ")[2] for line in part.decode().split("\n")[:2])
        return name, json.loads(data)


class Desk:
    """The node ``desk``, whose agent 7 shouts, and its gateway."""

    def __init__(self, network, host=None):
        self.network = network
        self.host = host
        self.limit(Limits())

    def limit(self, limits):
        self.application = app(self.network, limits=limits)

    def token(self, name=None, **terms):
        return new_token(self.network, name, **terms)

    def owner(self, name):
        """The owner of the jobs of the token with this name."""
        tokens = Tokens(self.network.config.home / "simulated").all(now_ms())
        return next(token.owner for token in tokens if token.name == name)

    def revoke(self, name):
        Tokens(self.network.config.home / "simulated").revoke(name, now_ms())

    def begin(self, method, target, token, body=b"", **headers):
        """Begin a request. Without a body, the caller writes it."""
        headers["Authorization"] = f"Bearer {token}"
        exchange = Exchange(self.application, "http", target, headers, method=method)
        if body is not None:
            exchange.write(body, is_last=True)
        return exchange

    async def call(self, method, target, token, body=b"", **headers):
        """The status and the content of the answer."""
        exchange = self.begin(method, target, token, body, **headers)
        answer = await exchange.status(), await exchange.part()
        await exchange.task
        return answer

    def sender_names(self):
        """The names of the tokens that have agents."""
        return sorted(agent.metadata["token"] for agent in self.network.registry.agents() if "token" in agent.metadata)


def at_desk(test, nodes=(), elsewhere=None):
    """Make a test of a coroutine function whose first argument is a ``Desk``.

    ``nodes`` names further nodes. With ``elsewhere``, each of them has a gateway too, and runs that function with it.
    """

    @functools.wraps(test)
    def runs(tmp_path, **arguments):
        simulation, ended = Simulation(0), []

        def network_with_tokens(place):
            settings = PLAIN_SETTINGS | {"mesh": "simulated", "node_id": place.name, "home": tmp_path}
            return AgentNetwork(NetworkConfig(**settings), place.planes)

        async def main(place):
            async with network_with_tokens(place) as network:
                await network.register_agent(7, ["shout"], handler=lambda message: message.payload.upper())
                await test(Desk(network, simulation.world.host(place.name)), **arguments)
                ended.append(True)

        async def stay(place):
            async with place.network:
                await asyncio.Event().wait()

        async def serve(place):
            async with network_with_tokens(place) as network:
                await elsewhere(Desk(network, simulation.world.host(place.name)))

        async def director():
            simulation.start("desk", main)
            for name in nodes:
                simulation.start(name, stay if elsewhere is None else serve)
            async with asyncio.timeout(LONGEST_S):
                while not ended:  # noqa: ASYNC110  # the host has a loop of its own
                    await asyncio.sleep(1.0)

        (tmp_path / "simulated").mkdir(mode=0o700)
        try:
            direct(simulation.world, director())
        finally:
            simulation.close()

    desk, *others = inspect.signature(test).parameters.values()
    runs.__signature__ = inspect.Signature([desk.replace(name="tmp_path"), *others])
    return runs
