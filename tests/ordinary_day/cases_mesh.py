"""The ways to send between nodes, and between their clients. A case's port is also its receiving agent's id."""

import asyncio
from functools import partial

import zmesh
from tests.ordinary_day.cases_bare import PUB_SUB, PUSH_PULL, REQ_REP
from tests.ordinary_day.harness import EARLY_COUNT, MEDIUM_BURST, NUMBER_BYTES, SMALL_BURST, Case, Condition
from tests.ordinary_day.nodes import client_of, node_of
from tests.support.real_meshes import until

LOOKUP_TIMEOUT_S = 120.0


def name_of(end):
    """The name of the case's topic, capability or function."""
    return f"case{end.port}"


async def agent_of(end):
    return await (await node_of(end)).register_agent()


async def send_to_known_receiver(end, send):
    """Wait for the receiver before the first message, because zmesh refuses a message to an unknown agent."""
    registry = (await node_of(end)).registry
    is_known = False

    async def wait_and_send(payload):
        nonlocal is_known
        if not is_known:
            await registry.wait_for_capability(name_of(end), LOOKUP_TIMEOUT_S)
            is_known = True
        await send(payload)

    await end.send_all(wait_and_send)


# -- senders -----------------------------------------------------------------------------------------------------------


async def send(end, via=agent_of):
    await send_to_known_receiver(end, partial((await via(end)).send, end.port))


async def send_to_capability(end):
    await send_to_known_receiver(end, partial((await agent_of(end)).send, zmesh.Capability(name_of(end))))


async def send_durably(end):
    await end.send_all(partial((await agent_of(end)).send, end.port, durable=True))


async def request(end, via=agent_of):
    await send_to_known_receiver(end, partial((await via(end)).request, end.port))


async def call(end, via=node_of):
    function = (await via(end)).remote(name_of(end))
    await send_to_known_receiver(end, lambda payload: function(text=payload.decode()))


async def serve_stream(end):
    async def items(_):
        async for payload in end.payloads():
            yield payload

    await (await node_of(end)).register_agent(end.port, handler=items)
    end.is_ready = True


async def broadcast(end, via=agent_of):
    await end.send_all((await via(end)).broadcast)


async def publish_bytes(end):
    await end.send_all(partial((await agent_of(end)).publish, name_of(end)))


async def publish(end, via=node_of):
    await end.send_all((await via(end)).topic(name_of(end), bytes).publish)


async def publish_to_queue(end):
    network = await node_of(end)
    first_expected = EARLY_COUNT if end.condition is Condition.LATE else 0

    async def publish_one(payload):
        # On an overloaded machine, ``subscribe`` returns with a warning before the publisher knows the member.
        if int(payload[:NUMBER_BYTES]) == first_expected:
            await until(lambda: network.registry.queues_of(name_of(end)), "the queue group is known")
        await network.topic(name_of(end), bytes).publish(payload)

    await end.send_all(publish_one)


async def publish_durably(end):
    topic = (await node_of(end)).topic(name_of(end), bytes)
    async with topic.subscribe(queue="workers", durable=True):
        pass  # The group now exists, and keeps its events while it has no member.
    await end.send_all(partial(topic.publish, durable=True))


async def publish_from_thread(end):
    config = zmesh.NetworkConfig(home=(await node_of(end)).config.home)
    topic = zmesh.connect(config).topic(name_of(end), bytes)
    await end.send_all(partial(asyncio.to_thread, topic.publish))


# -- receivers ---------------------------------------------------------------------------------------------------------


async def register(end):
    async def handler(message):
        await end.handle(message.payload)

    agent = await (await node_of(end)).register_agent(end.port, [name_of(end)], handler, concurrency=1)
    gaps = end.new_gap_list()
    agent.on_missed(lambda missed: gaps.append(missed.count))
    return agent


async def handle(end):
    await register(end)
    await end.serve()


async def read_mailbox(end):
    agent = await (await node_of(end)).register_agent(end.port, [name_of(end)])
    end.ready()
    async for message in agent:
        await end.handle(message.payload)


async def serve_function(end):
    @zmesh.function(name=name_of(end))
    async def function(text: str) -> None:
        await end.handle(text)

    await (await node_of(end)).serve(function)
    await end.serve()


async def read_stream(end):
    await (await node_of(end)).registry.wait_for_agent(end.port, LOOKUP_TIMEOUT_S)
    agent = await agent_of(end)
    end.ready()
    await end.board.wait_for("start")
    async for item in agent.stream(end.port):
        await end.handle(item)


async def join_group(end):
    await (await register(end)).join_group(name_of(end))
    await end.serve()


async def subscribe(end, via=node_of, **options):
    async with (await via(end)).topic(name_of(end), bytes).subscribe(**options) as events:
        end.count_dropped = lambda: events.missed
        end.ready()
        async for event in events:
            await end.handle(event.value)


async def subscribe_in_thread(end):
    config = zmesh.NetworkConfig(home=(await node_of(end)).config.home)
    loop = asyncio.get_running_loop()

    def read():
        with zmesh.connect(config) as client, client.topic(name_of(end), bytes).subscribe() as events:
            end.count_dropped = lambda: events.missed
            end.ready()
            for event in events:
                asyncio.run_coroutine_threadsafe(end.handle(event.value), loop).result()

    await asyncio.to_thread(read)


async def serve_subscriber(end):
    @zmesh.subscriber(name_of(end))
    async def subscriber(value: bytes) -> None:
        await end.handle(value)

    await (await node_of(end)).serve(subscriber)
    await end.serve()


CASES = [
    Case("send to an agent", send, handle, PUSH_PULL),
    Case("send to a capability", send_to_capability, read_mailbox, PUSH_PULL, MEDIUM_BURST, fails_fast=True),
    Case("durable send", send_durably, handle, PUSH_PULL, SMALL_BURST),
    Case("request", request, handle, REQ_REP, SMALL_BURST, fails_fast=True),
    Case("function call", call, serve_function, REQ_REP, SMALL_BURST, fails_fast=True),
    Case("stream", serve_stream, read_stream, PUSH_PULL, MEDIUM_BURST, fails_fast=True),
    Case("broadcast", broadcast, handle, PUB_SUB),
    Case("topic of bytes", publish_bytes, join_group, PUB_SUB),
    Case("topic with a loop", publish, subscribe, PUB_SUB),
    Case("topic with a decorated subscriber", publish, serve_subscriber, PUB_SUB),
    Case("queue group", publish_to_queue, partial(subscribe, queue="workers"), PUB_SUB),
    Case(
        "durable queue group",
        publish_durably,
        partial(subscribe, queue="workers", durable=True),
        PUSH_PULL,
        SMALL_BURST,
        may_repeat=True,
    ),
    Case("client's send", partial(send, via=client_of), handle, PUSH_PULL, MEDIUM_BURST),
    Case("client's request", partial(request, via=client_of), handle, REQ_REP, SMALL_BURST, fails_fast=True),
    Case("client's function call", partial(call, via=client_of), serve_function, REQ_REP, SMALL_BURST, fails_fast=True),
    Case("client's broadcast", partial(broadcast, via=client_of), handle, PUB_SUB, MEDIUM_BURST),
    Case("client's topic", partial(publish, via=client_of), partial(subscribe, via=client_of), PUB_SUB),
    Case("blocking client's topic", publish_from_thread, subscribe_in_thread, PUB_SUB),
]
