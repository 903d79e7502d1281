"""A released node enforces a policy with ``may.watch`` without that rule, also after a restart, and is named."""

import asyncio
import sys

import pytest

from tests.released.releases import VERSIONS
from tests.support.processes import start
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh.tools.commands.doctor import doctor
from zmesh.tools.framework.context import CommandContext

POLICY = b"""
[hubs]
nodes = ["new"]
may.do = "everything"
[screens]
nodes = ["old"]
may.watch = [
  "orders",
]
may.subscribe-to = ["news"]
"""
# For each line of its input, the released node prints which subscriptions it is allowed, and any parse error.
RELEASED = """
import asyncio, sys, pathlib, zmesh

async def main(preset, home, join):
    settings = {"node_id": "old", "listen": "tcp://127.0.0.1:0", "mdns": False, "preset": preset}
    config = zmesh.NetworkConfig(home=pathlib.Path(home), join=join or None, **settings)
    async with zmesh.AgentNetwork(config) as network:
        print(zmesh.__file__, flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            allowed = []
            for topic in "news", "orders", "secret":
                try:
                    await (await network.register_agent()).join_group(topic, queue="workers")
                    allowed.append(topic)
                except zmesh.Refused:
                    pass
            print(*allowed, *(each.kind for each in network.past_incidents() if "understood" in each.kind), flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("commit", list(VERSIONS)[1:5])  # Version 0.7 knows the rule.
@in_loop
async def test_released_node_enforces_the_rest_of_a_policy_with_watchers(tmp_path, commit):
    source = source_of(commit, tmp_path)
    preset = "wan" if VERSIONS[commit] == "0.3.0" else "patient"

    async def allowed(old):
        old.stdin.write(b"\n")
        old.stdin.flush()
        return (await asyncio.to_thread(old.stdout.readline)).decode().split()

    async with Mesh(tmp_path / "new") as mesh, asyncio.timeout(2 * PATIENCE_S):
        new = await mesh.node("new")
        for join in new.invite(), "":
            old = start([sys.executable, "-P", "-c", RELEASED, preset, str(tmp_path / "old"), join], source)
            try:
                assert (await asyncio.to_thread(old.stdout.readline)).decode().startswith(str(source))
                if join:
                    await until(lambda: "old" in new.registry.names(), "the released node has joined")
                    for text, observe in (POLICY, False), (POLICY.replace(b"orders", b"other"), True):
                        status = await new.apply_policy(text, observe=observe, timeout_s=PATIENCE_S)
                        assert status.missing == []
                        assert ["may.watch" in each and "from old" in each for each in status.warnings] == [True]
                    context = CommandContext(new, PATIENCE_S, print, agent=await new.register_agent())
                    assert f"!!  {status.warnings[0]}" in [
                        line async for each in doctor(context) for line in each.lines
                    ]
                assert await allowed(old) == ["news"]
            finally:
                await asyncio.to_thread(old.communicate)
