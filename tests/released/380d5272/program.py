"""A program for 0.3.0, whose calls were requests and whose jobs were durable messages. Do not change it."""

import zmesh


async def count_down(message):
    for number in range(int(message.payload), 0, -1):
        yield b"%d" % number


def print_page(message):
    if not message.payload:
        raise ValueError("the page is empty")


class Cart:
    def __init__(self, key, state):
        self.state = state

    async def handle(self, message):
        items = (await self.state.get() or b"") + message.payload
        await self.state.put(items)
        return items


async def main():
    config = zmesh.NetworkConfig(listen="tcp://127.0.0.1:0", mdns=False, durable_attempts=1, request_timeout_s=60)
    async with zmesh.AgentNetwork(config) as network:
        caller = await network.register_agent(1)
        await network.register_agent(2, ["count"], handler=count_down)
        await network.register_agent(3, ["print"], handler=print_page)
        print("stream:", [item async for item in caller.stream(zmesh.Capability("count"), b"3")])
        try:
            await caller.request(3, b"")
        except zmesh.HandlerFailed:
            print("request: failed")

        for page in (b"text", b""):
            receipt = await caller.send(zmesh.Capability("print"), page, durable=True)
            try:
                await receipt.handled(60)
                print("job: handled")
            except zmesh.MessageFailed:
                print("job:", [letter.error for letter in await network.dead_letters()])

        door = network.state.strong("door", timeout_s=60)
        await door.put(b"closed")
        async with network.coordinator.lock("door") as lock:
            await door.put(b"open", fence=lock.fence)
        print("lock:", await door.get())
        carts = await network.coordinator.keyed("cart", Cart)
        for customer, item in (("ada", b"tea,"), ("bob", b"jam,"), ("ada", b"milk,")):
            print("keyed agent:", customer, (await carts.request(customer, item)).payload)


zmesh.run(main())
