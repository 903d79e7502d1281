"""What the machines of ``under_wine.py`` run: the functions of their nodes, and programs that use those of the other.

``python mixed_mesh.py NAME`` runs the program of that name.
"""

import asyncio
import os
import sys

import zmesh

HERE = sys.platform
THERE = "linux" if HERE == "win32" else "win32"
TIMEOUT_S = 80
# A file in text mode would change the first of these control characters, and end at the second.
AWKWARD_TEXT = "Zoë\n\x1a."
WAITING = 20


@zmesh.function(name=f"platform_{HERE}")
def platform() -> str:
    return sys.platform


@zmesh.function(name=f"double_{HERE}", durable=True)
async def double(context: zmesh.Context, number: int) -> int:
    await context.sleep(0.1)
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", "")
    return 2 * number + await child.wait()


@zmesh.subscriber(f"to.{HERE}", queue=HERE, durable=True)
def store(text: str) -> None:
    print(f"stored {text}.", flush=True)


def blocking_client() -> None:
    mesh = zmesh.connect()
    assert mesh.remote(f"platform_{THERE}", timeout_s=TIMEOUT_S)() == THERE
    assert "attached" in repr(mesh)
    topic = mesh.topic(f"kept.{HERE}", str)
    topic.publish(AWKWARD_TEXT, retain=True)
    with topic.subscribe(last_values=True) as events:
        assert events.receive(TIMEOUT_S).value == AWKWARD_TEXT
    owner = mesh.state.strong("owner", str, timeout_s=TIMEOUT_S)
    with mesh.coordinator.lock("door"):
        owner.put(HERE)
    assert owner.get() == HERE
    assert mesh.remote(f"double_{THERE}", timeout_s=TIMEOUT_S)(21) == 42
    mesh.topic(f"to.{THERE}", str).publish("a greeting", durable=True)


async def async_client() -> None:
    async with zmesh.AsyncClient() as client:
        assert await client.remote(f"platform_{THERE}", timeout_s=TIMEOUT_S)() == THERE


async def echo() -> None:
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent(12)
        async for message in agent:
            await (await agent.send(11, message.payload)).delivered(TIMEOUT_S)
            if message.payload == b"end":
                return


async def send_to_echo() -> None:
    async with zmesh.AgentNetwork() as network:
        agent = await network.register_agent(11)
        await network.registry.wait_for_agent(12, TIMEOUT_S)
        sent = [*(b"%d" % number for number in range(100)), os.urandom(8 << 20), b"end"]
        for payload in sent:
            await agent.send(12, payload)
        assert [bytes((await anext(agent)).payload) for _ in sent] == sent


def publish_durably() -> None:
    topic = zmesh.connect().topic(f"to.{THERE}", str)
    for number in range(WAITING):
        topic.publish(f"event {number}", durable=True)


async def restart_in_another_order() -> None:
    quorum = zmesh.ConsistencyLevel.QUORUM
    async with zmesh.AgentNetwork() as first, zmesh.AgentNetwork() as second:
        await first.leave_network()
        name = second.node_id
        await second.state.counter("visits").add()
        await second.state.put("plan", b"done", consistency=quorum)
        await second.send(9, b"order", durable=True)
    async with zmesh.AgentNetwork() as first:
        assert await first.state.counter("visits").value() == 1
        assert (await first.state.get("plan", consistency=quorum)).data == b"done"
        assert (await anext(await first.register_agent(9))).payload == b"order"
        async with zmesh.AgentNetwork() as second:
            assert second.node_id == name


async def send_durably() -> None:
    """Store messages for an agent that does not read them, and wait to be killed."""
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="pc/sender")) as network:
        agent = await network.register_agent(21)
        await network.registry.wait_for_agent(22, TIMEOUT_S)
        for number in range(WAITING):
            await agent.send(22, f"{number}{AWKWARD_TEXT}".encode(), durable=True)
        print("all are stored", flush=True)
        await asyncio.Event().wait()


async def receive_nothing() -> None:
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="server/receiver")) as network:
        await network.register_agent(22)
        await asyncio.Event().wait()


async def receive_durably() -> None:
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="server/receiver")) as network:
        agent = await network.register_agent(22)
        for number in range(WAITING):
            assert (await anext(agent)).payload == f"{number}{AWKWARD_TEXT}".encode()


def open_dashboard(token: str) -> None:
    from tests.gateway.support.browsers import chromium

    with chromium() as browser:
        page = browser.new_page()
        page.set_default_timeout(1000 * TIMEOUT_S)
        page.goto(f"http://127.0.0.1:8080/#{token}")
        page.get_by_text("platform_linux").first.wait_for()


if __name__ == "__main__":
    name, *arguments = sys.argv[1:]
    coroutine = globals()[name](*arguments)
    if coroutine is not None:
        asyncio.run(coroutine)
