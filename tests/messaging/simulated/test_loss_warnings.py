"""No loss is silent, and no flood of losses fills the log."""

import asyncio

import pytest

import zmesh
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh import LossCause, Overflow


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.getMessage().startswith("lost ")]


async def think(message):
    await asyncio.sleep(1)


async def sender_and_worker(mesh, **options):
    a = await mesh.node("a")
    b = await mesh.node("b")
    worker = await b.register_agent(2, **{"handler": think, "concurrency": 1} | options)
    sender = await a.register_agent(1)
    await a.registry.wait_for_agent(2, 10)
    await (await sender.send(2, b"")).delivered()
    await asyncio.sleep(2)
    return a, b, sender, worker


async def let_expire(network, count):
    """Send one message that the worker handles, and ``count`` that expire meanwhile."""
    for _ in range(count + 1):
        await network.send_message(zmesh.AgentMessage(1, 2, b"task", ttl=60))
    await asyncio.sleep(2)


def counts(caplog):
    return [int(line.split()[1]) for line in warnings(caplog)]


@pytest.mark.parametrize("count", [1, 9, 500])
@simulated
async def test_the_first_loss_is_logged_at_once_and_the_others_once_per_minute(mesh, caplog, count):
    a, b, _, _ = await sender_and_worker(mesh)
    await let_expire(a, 1)
    (first,) = warnings(caplog)
    assert first.startswith("lost 1 message(s) from node a for agent 2 (expired): ")
    assert "ttl is in milliseconds" in first
    await let_expire(a, count)
    await let_expire(a, count)
    await asyncio.sleep(50)
    assert counts(caplog) == [1]
    await asyncio.sleep(10)
    assert counts(caplog) == [1, 2 * count]

    await let_expire(a, count)
    assert counts(caplog) == [1, 2 * count]
    await asyncio.sleep(130)
    assert counts(caplog) == [1, 2 * count, count]

    # After a quiet minute, a loss is logged at once again. The last ones are logged when the node stops.
    await let_expire(a, 1)
    await let_expire(a, count)
    assert counts(caplog) == [1, 2 * count, count, 1]
    await b.leave_network()
    assert counts(caplog) == [1, 2 * count, count, 1, count]


@simulated
async def test_each_cause_has_its_own_first_warning(mesh, caplog):
    a, _, sender, worker = await sender_and_worker(mesh)
    await let_expire(a, 1)
    for _ in range(3):
        await sender.send(2, b"")
    await asyncio.sleep(0.5)
    await worker.close()
    await asyncio.sleep(0.5)
    causes = [line.split("(")[2].split(")")[0] for line in warnings(caplog)]
    assert causes == ["expired", "agent_closed", "agent_closed"]  # The sender's node warns of the stop too.


@simulated
async def test_messages_to_a_node_that_stays_away_are_logged_by_their_sender(mesh, caplog):
    _, _, sender, _ = await sender_and_worker(mesh)
    mesh.simulation.power_off("b")
    await sender.send(2, b"")
    await asyncio.sleep(45)
    (line,) = warnings(caplog)
    assert line.startswith("lost 1 message(s) for agent 2 to node b (peer_lost): ")
    assert "durable=True" in line


@pytest.mark.parametrize("overflow", [Overflow.DROP_OLDEST, Overflow.DROP_NEWEST, Overflow.FAIL])
@simulated
async def test_a_chosen_drop_is_only_counted(mesh, caplog, overflow):
    _, b, sender, worker = await sender_and_worker(mesh, mailbox_limit=2, overflow=overflow)
    await worker.join_group("pictures", newest=True)
    for _ in range(20):
        await sender.send(2, b"")
        await sender.publish("pictures", b"")
    await asyncio.sleep(10)
    assert b.statistics().lost_overflow
    assert warnings(caplog) == []


@pytest.mark.parametrize("fault", ["timeout", "closed", "power"])
@simulated
async def test_a_request_whose_caller_gets_an_exception_is_only_counted(mesh, caplog, fault):
    a, b, sender, worker = await sender_and_worker(mesh)
    if fault == "power":
        mesh.simulation.power_off("b")
    timeout_s = 0.5 if fault == "timeout" else 60
    calls = asyncio.gather(*(sender.request(2, b"", timeout_s=timeout_s) for _ in range(3)), return_exceptions=True)
    await asyncio.sleep(0.1)
    if fault == "closed":
        await worker.close()
    assert isinstance((await calls)[-1], zmesh.NetworkError)
    await asyncio.sleep(45)
    assert a.losses() or b.losses()
    assert warnings(caplog) == []


@pytest.mark.parametrize("queue", [None, "workers"])
@simulated
async def test_a_reader_may_unsubscribe_with_unread_events(mesh, caplog, queue):
    _, b, sender, worker = await sender_and_worker(mesh)
    reader = await b.register_agent(3)
    await reader.join_group("tasks", queue=queue)
    await worker.join_group("tasks", queue=queue)
    for _ in range(6):
        await sender.publish("tasks", b"")
    await asyncio.sleep(0.5)
    await reader.close()
    await asyncio.sleep(10)
    assert b.statistics().lost_agent_closed
    assert warnings(caplog) == []


@simulated
async def test_text_from_a_peer_cannot_forge_a_line(mesh, caplog):
    a = await mesh.node("a")
    node_of(a).plane.runtime.losses.record(LossCause.REFUSED, "", 0, detail="no\nERROR \x1b[2J%s")
    (line,) = warnings(caplog)
    assert r"no\nERROR \x1b[2J%s" in line


@pytest.mark.parametrize("queue", [None, "workers"])
@simulated
async def test_unread_messages_are_logged_if_their_sender_has_left(mesh, caplog, queue):
    a, b, sender, _ = await sender_and_worker(mesh)
    reader = await b.register_agent(3)
    await reader.join_group("tasks", queue=queue)
    await a.registry.wait_for_agent(3, 10)
    await (await sender.publish("tasks", b"") if queue else await sender.send(3, b"")).delivered()
    await a.leave_network()
    await asyncio.sleep(1)
    await reader.close()
    assert counts(caplog) == [1]
