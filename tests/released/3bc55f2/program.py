"""A program for 0.1.0, which had agents, groups and shared state, but no functions. Do not change it."""

import zmesh


async def main():
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(listen="tcp://127.0.0.1:0", mdns=False)) as network:
        sender = await network.register_agent(1)
        reader = await network.register_agent(2)
        await network.register_agent(3, ["shout"], handler=lambda message: message.payload.upper())

        await network.send_message(zmesh.AgentMessage(from_agent=1, to_agent=2, payload=b"hello"))
        message = await anext(reader)
        print("message:", message.from_agent, message.payload)
        print("request:", (await sender.request(zmesh.Capability("shout"), b"hello")).payload)
        await reader.join_group("news")
        await sender.publish("news", b"rain")
        print("group:", (await anext(reader)).payload)
        await sender.send(2, b"stored", durable=True)
        print("durable:", (await anext(reader)).payload)
        try:
            await sender.request(77, b"")
        except zmesh.UnknownAgent:
            print("unknown agent: refused")

        await network.state.counter("visits").add(2)
        print("counter:", await network.state.contents("visits"))
        plan = network.state.strong("plan", timeout_s=60)
        print("compare and set:", await plan.compare_and_set(None, b"a"), await plan.compare_and_set(None, b"b"))


zmesh.run(main())
