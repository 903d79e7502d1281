"""Programs of one machine that stop normally, with the names and messages that 0.10.0 gave them. Do not change it."""

import asyncio

import zmesh

TIMEOUT_S = 60.0
ROBOT = 7


def node(name=None):
    return zmesh.AgentNetwork(zmesh.NetworkConfig(node_id=name))


async def run_named_programs():
    for name in ("planner", "reporter", "planner"):
        async with node(name) as program:
            await program.state.counter("runs").add()
            print("name:", program.node_id)


async def restart_a_robot():
    """Of the commands that are sent while the robot is stopped, only those that ask for it reach its next process."""
    commands = asyncio.Queue()

    def obey(message):
        commands.put_nowait(message.payload)

    async with node() as desk:
        operator = await desk.register_agent(1)
        async with node() as robot:
            await robot.register_agent(ROBOT, handler=obey)
            await operator.send(ROBOT, b"first", wait_for_ready=True)
            print("before the stop:", await commands.get())
        while not desk.is_alone:  # noqa: ASYNC110 - The registry has no wait for a departure.
            await asyncio.sleep(0.05)
        try:
            await operator.send(ROBOT, b"stale")
        except zmesh.UnknownAgent:
            print("during the stop: unknown")
        await operator.send(ROBOT, b"durable", durable=True)
        waiting = asyncio.create_task(operator.send(ROBOT, b"waiting", wait_for_ready=True))
        async with node() as robot:
            await robot.register_agent(ROBOT, handler=obey)
            await (await waiting).handled(TIMEOUT_S)
            print("after the stop:", sorted([await commands.get(), await commands.get()]), commands.qsize())


async def main():
    await restart_a_robot()
    await run_named_programs()


zmesh.run(main())
