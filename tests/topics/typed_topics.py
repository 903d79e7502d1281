"""What mypy and pyright must infer for topics and messages. It is checked, and never run."""

from typing import Any, assert_type

import zmesh


@zmesh.subscriber("levels.*")
def check(level: float) -> bool:
    return level > 1


def blocking(mesh: zmesh.BlockingClient) -> None:
    assert_type(check(1.0), bool)
    assert_type(mesh.topic("anything"), zmesh.BlockingTopic[Any])
    with mesh.topic("levels.*", list[float]).subscribe() as events:
        for event in events:
            assert_type(event.value, list[float])


async def asynchronous(mesh: zmesh.AsyncClient, network: zmesh.AgentNetwork) -> None:
    either: zmesh.Topic[int | str] = mesh.topic("either", int | str)
    await either.publish("one")
    assert_type(await network.topic("level", float).subscribe(), zmesh.Subscription[float])
    async with mesh.topic("level", float).subscribe() as events:
        assert_type(await events.receive(), zmesh.Event[float])


async def messages(network: zmesh.AgentNetwork, agent: zmesh.Agent) -> None:
    await network.send_message(zmesh.AgentMessage(1, zmesh.Capability("shout"), b"hello"))
    assert_type((await anext(agent)).to_agent, int | None)
    zmesh.AgentMessage(1, "shout")  # type: ignore[arg-type]  # A bare name must be refused as a receiver.
