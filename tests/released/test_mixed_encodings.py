"""A node before version 0.6 ignores encodings, and gets exactly the bytes that were sent."""

import asyncio
import sys
from functools import partial

import pytest

import zmesh
from tests.released.releases import COMMITS_WITH_ACTORS, VERSIONS
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until

ECHO = """
import asyncio, inspect, pathlib, sys, zmesh

async def main(home, join):
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": "wan"}
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=pathlib.Path(home), join=join, **settings)) as network:
        async def echo(message):
            await agent.send(1, (await agent.request(3, message.payload)).payload)

        await network.registry.wait_for_agent(3, 60)
        agent = await network.register_agent(2, handler=echo)
        has_newest = "newest" in inspect.signature(agent.join_group).parameters
        await agent.join_group("camera", **({"newest": True} if has_newest else {}))
        await agent.join_group("news", last_values=True)
        await agent.join_group("work", queue="workers")
        await asyncio.to_thread(sys.stdin.read)

assert not hasattr(zmesh, "Encoding")
asyncio.run(main(*sys.argv[1:]))
"""
PACKED = zmesh.Encoding.PACKED


@pytest.mark.parametrize("commit", [commit for commit in VERSIONS if commit not in COMMITS_WITH_ACTORS])
@in_loop
async def test_a_released_node_gets_the_payloads_of_messages_with_an_encoding(tmp_path, commit):
    source = source_of(commit, tmp_path)
    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(2 * PATIENCE_S):
        new = await mesh.node("new")
        agent = await new.register_agent(1)
        await new.register_agent(3, handler=lambda each: zmesh.AgentMessage(3, payload=each.payload, encoding=PACKED))
        new.retain("news")
        await agent.publish_event("news", b"retained", "", "doors:Closed", False)
        old = start([sys.executable, "-P", "-c", ECHO, str(tmp_path / "old"), new.invite()], source)
        try:
            assert (await anext(agent)).payload == b"retained"
            await until(lambda: new.registry.queues_of("work"), "the old node is in all groups")
            options = [{}, {"sealed": VERSIONS[commit] != "0.1.0"}, {"durable": True}]
            for send in (
                *(partial(agent.send, 2, **each) for each in options),
                *(partial(agent.publish, "news", **each) for each in options),
                *(partial(agent.publish, group) for group in ("work", "camera")),
                partial(agent.request, 2),
                agent.broadcast,
            ):
                for payload in (zmesh.pack(50), zmesh.pack("x" * 100_000)):
                    await send(payload, encoding=PACKED)
                    echoed = await anext(agent)
                    assert (echoed.payload, echoed.encoding) == (payload, zmesh.Encoding.BYTES)
            for group, durable in (("news", False), ("news", True), ("work", False), ("camera", False)):
                await agent.publish_event(group, zmesh.pack({"door": 1}), "", "doors:Closed", durable)
                assert (await anext(agent)).payload == zmesh.pack({"door": 1})
        finally:
            await new.leave_network()
            old.kill()
            await asyncio.to_thread(old.communicate)
