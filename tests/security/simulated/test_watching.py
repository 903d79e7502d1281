"""``may.watch`` allows every kind of subscription, except in a queue group."""

import asyncio

import pytest

import zmesh
from tests.security.simulated.test_denials import paused, reader
from tests.security.simulated.test_policy_changes import HUB, OPEN, pair, phone_may, soon
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.frontend.authorization import ClientRights, Frontend
from zmesh.frontend.durable_groups import delete_durable_group
from zmesh.frontend.topics import list_topics, observing

WATCH = phone_may('may.watch = ["news"]', 'may.publish-to = ["news"]')


@pytest.mark.parametrize("options", [{}, {"newest": True}, {"last_values": True}])
@simulated
async def test_watcher_gets_plain_durable_and_retained_events(mesh, options):
    hub, phone = await pair(mesh, WATCH)
    news = hub.topic("news", int)
    await news.publish(0, retain=True)
    await asyncio.sleep(2.0)
    async with phone.topic("news", int).subscribe(**options) as events:
        assert "last_values" not in options or (await events.receive(5)).value == 0
        for number in 1, 2:
            await news.publish(number, durable=number == 2)
            assert (await events.receive(5)).value == number
        await hub.apply_policy(WATCH + b"\n")
        await news.publish(3)
        assert ((await events.receive(5)).value, events.missed, paused(phone)) == (3, 0, [])
    assert (await hub.policy_status()).refusals == []


@simulated
async def test_watcher_can_observe_and_list_only_its_topics(mesh):
    hub, phone = await pair(mesh, WATCH)
    speaker = await hub.register_agent()
    async with observing(phone, await phone.register_agent(), ["news"]) as messages:
        for topic in "secret", "news":
            await speaker.publish(topic, topic.encode())
        assert (await anext(messages)).payload == b"news"
    listing = await list_topics(ClientRights(phone, Frontend.COMMAND), ">", 2)
    assert [each.topic for each in listing.topics] == ["news"]
    with pytest.raises(zmesh.Refused, match=r'needs the line may\.watch = \["secret"\]$'):
        await phone.topic("secret").subscribe()


@pytest.mark.parametrize("durable", [False, True])
@simulated
async def test_watcher_can_neither_join_nor_delete_a_queue_group(mesh, durable):
    _, phone = await pair(mesh, WATCH)
    with pytest.raises(zmesh.Refused, match=r'in a queue group: it needs the line may\.subscribe-to = \["news"\]'):
        await phone.topic("news").subscribe(queue="q", durable=durable)
    with pytest.raises(zmesh.Refused):
        await delete_durable_group(ClientRights(phone, Frontend.COMMAND), "news", "q")


@pytest.mark.parametrize(
    ("topic", "remedy"),
    [
        ("news", 'omit that option, or else it needs the line may.subscribe-to = ["news"]'),
        ("secret", 'it needs the line may.subscribe-to = ["secret"], or only may.watch = ["secret"] without that'),
    ],
    ids=["watched", "forbidden"],
)
@simulated
async def test_refusal_of_a_blocking_subscription_names_that_option(mesh, topic, remedy):
    _, phone = await pair(mesh, WATCH)
    with pytest.raises(zmesh.Refused) as of_loop:
        await phone.topic(topic).subscribe(overflow=zmesh.Overflow.BLOCK)
    with pytest.raises(zmesh.Refused) as of_agent:
        await (await phone.register_agent()).join_group(topic, overflow=zmesh.Overflow.BLOCK)

    @zmesh.subscriber(topic, overflow=zmesh.Overflow.BLOCK)
    async def show(value: int) -> None:
        pass

    await phone.serve(show)
    (problem,) = (problem.reason for problem in phone.problems() if problem.kind == "paused_by_policy")
    for text in str(of_loop.value), str(of_agent.value), problem:
        assert f"with overflow=Overflow.BLOCK, which makes publishers wait: {remedy}" in text
        assert "in a queue group" not in text


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("watcher", ["ignores the policy", "was a member before", "publishes itself"])
@simulated
async def test_publisher_gives_a_watcher_no_events_of_a_queue_group(mesh, watcher, durable):
    hub, phone = await pair(mesh, WATCH if watcher == "ignores the policy" else OPEN)
    if watcher == "ignores the policy":
        node_of(phone).access.install(None)
    worked, taken = [], []
    await hub.serve(reader(worked, queue="q", durable=durable))
    await phone.serve(reader(taken, queue="q", durable=durable))
    if watcher != "ignores the policy":
        await hub.apply_policy(WATCH)
        assert paused(phone)
    await soon(lambda: len(hub.registry.members(("news", "q"))) == 2)
    news = (phone if watcher == "publishes itself" else hub).topic("news", int)
    await asyncio.gather(*(news.publish(number, durable=durable) for number in range(20)))
    await soon(lambda: len(worked) + len(taken) == 20)
    assert taken == []


@simulated
async def test_publisher_stores_no_copy_for_a_former_member_that_ignores_the_policy(mesh):
    hub, phone = await pair(mesh)
    taken = []
    await (await phone.register_agent(7, handler=taken.append)).join_group("news", queue="q")
    speaker = await hub.register_agent()
    await (await speaker.publish("news", b"", durable=True)).handled()
    await hub.apply_policy(WATCH)
    node_of(phone).access.install(None)
    with pytest.raises(zmesh.UnknownAgent):
        await speaker.publish("news", b"", durable=True)
    assert len(taken) == 1


@simulated
async def test_text_of_a_policy_with_watchers_is_shown_as_it_was_written(mesh):
    hub, _ = await pair(mesh, WATCH)
    tried = WATCH.replace(b"news", b"weather")
    status = await hub.apply_policy(tried, observe=True)
    assert (status.text, status.observed_text, status.warnings) == (WATCH.decode(), tried.decode(), ())
    await hub.apply_policy(HUB)
    assert [order.text for order in await hub.policy_history()] == [HUB, WATCH]
