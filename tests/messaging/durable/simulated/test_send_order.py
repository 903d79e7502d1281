"""What a machine's programs have stored for a receiver arrives in order, under whichever names they have run."""

import asyncio
import random

import pytest

import zmesh
from tests.messaging.durable.simulated.test_moves import PACKER, Packer, Program, machine, unhurried
from tests.support.real_meshes import node_of
from zmesh.errors import JournalError
from zmesh.messaging.durable.siblings.send_order import STALL_S
from zmesh.node.revival.reviver import MAX_RUNS
from zmesh.testing.environment.machine import SimulatedMachine, SimulatedMachineHome

KINDS = ["id", "subscriber", "queue", "capability"]


async def store(program, kind, numbers):
    """Send the numbers one by one, so that each has its own row."""
    publisher = await program.agent(None) if kind == "subscriber" else None
    for number in numbers:
        if kind == "id":
            await program.send([number])
        elif kind == "capability":
            await program.send([number], to=zmesh.Capability("pack"))
        elif kind == "queue":
            await program.publish(number)
        else:
            await program.call(publisher.publish, "news", b"%d" % number, durable=True)


async def receive(program, kind, packer, work_s=0.001):
    if kind == "queue":
        await packer.subscribe(program, work_s=work_s)
        return
    agent = await packer.register(program, work_s=work_s, agent_id=None if kind == "capability" else PACKER)
    if kind == "subscriber":
        await program.call(agent.join_group, "news")


async def introduce(kind, shop, desk, names):
    """Let the receiver run once. A publisher stores events only for the subscribers and groups that it knows."""
    if kind not in ("queue", "subscriber"):
        return
    receiver = await shop()
    await receive(receiver, kind, Packer())
    for name in names:
        publisher = await desk(name)
        await store(publisher, kind, [-1])
        await asyncio.sleep(1)
        await publisher.stop()
    await receiver.stop()


async def run_script(desk, name, kind, numbers, end="stop"):
    script = await desk(name)
    await store(script, kind, numbers)
    if end == "stop":
        await script.stop()
    script.host.kill()
    await asyncio.sleep(0.05)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("end", ["stop", "kill"])
@unhurried
async def test_runs_that_alternate_between_names_arrive_in_order(mesh, kind, end):
    desk = machine(mesh, "desk")
    shop = machine(mesh, "shop")
    names = ["desk/2", "desk/invoices", "desk"]
    await introduce(kind, shop, desk, names)
    for run in range(5):
        await run_script(desk, names[run % 3], kind, range(3 * run, 3 * run + 3), end)
    last = await desk()
    await store(last, kind, range(15, 18))
    await asyncio.sleep(3)
    packer = Packer()
    await receive(await shop(), kind, packer)
    await packer.expect(mesh, range(18), 10.0)
    assert last.incidents("messages_elsewhere") == []


@pytest.mark.parametrize("kind", KINDS)
@unhurried
async def test_new_program_stays_behind_a_backlog_that_takes_longer_than_a_stall(mesh, kind):
    desk = machine(mesh, "desk")
    shop = machine(mesh, "shop")
    await introduce(kind, shop, desk, ["desk/invoices", "desk"])
    await run_script(desk, "desk/invoices", kind, range(6))
    packer = Packer()
    await receive(await shop(), kind, packer, work_s=2 * STALL_S)
    successor = await desk()
    await store(successor, kind, [6])
    await packer.expect(mesh, range(7), 16 * STALL_S)
    assert not any("newer ones first" in reason for reason in successor.incidents("messages_elsewhere"))


@pytest.mark.parametrize("kind", KINDS)
@unhurried
async def test_short_script_delivers_the_earlier_messages_and_its_own_before_it_ends(mesh, kind):
    desk = machine(mesh, "desk")
    shop = machine(mesh, "shop")
    await introduce(kind, shop, desk, ["desk/invoices", "desk"])
    await run_script(desk, "desk/invoices", kind, range(10))
    packer = Packer()
    await receive(await shop(), kind, packer, work_s=0.01 if kind == "capability" else 2)
    await run_script(desk, None, kind, [10])
    await packer.expect(mesh, range(11), 30.0)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(8))
@unhurried
async def test_order_holds_for_any_names_ends_and_absences(mesh, seed):
    rng = random.Random(seed)
    kind = ["id", "queue", "capability"][seed % 3]
    desk = machine(mesh, "desk")
    shop = machine(mesh, "shop")
    await introduce(kind, shop, desk, ["desk"])
    packer = Packer()
    others = []
    receiver = None
    sent = 0
    for _ in range(10):
        others += [await desk() for _ in range(rng.randint(0, 1))]
        count = rng.choice([1, 3, 12])
        name = rng.choice([None, None, *(f"desk/job-{number}" for number in range(4))])
        await run_script(desk, name, kind, range(sent, sent + count), rng.choice(["stop", "stop", "kill"]))
        sent += count
        if others and rng.random() < 0.5:
            await others.pop(rng.randrange(len(others))).stop()
        if receiver is None and rng.random() < 0.25:
            receiver = await shop()
            await receive(receiver, kind, packer, work_s=rng.choice([0.001, 0.3]))
        elif receiver is not None and kind == "id" and rng.random() < 0.5:
            await receiver.stop()
            receiver = None
    await desk()
    if receiver is None:
        await receive(await shop(), kind, packer)
    await packer.expect(mesh, range(sent), 60.0)


@unhurried
async def test_many_stopped_scripts_are_revived_in_the_order_of_their_messages(mesh):
    desk = machine(mesh, "desk")
    names = [f"desk/job-{number}" for number in range(3 * MAX_RUNS)]
    runs = [*reversed(names), *random.Random(1).sample(names, len(names))]
    for number, name in enumerate(runs):
        await run_script(desk, name, "id", [number])
    await desk()
    packer = Packer()
    await packer.register(await machine(mesh, "shop")())
    await packer.expect(mesh, range(len(runs)), 20.0)


@unhurried
async def test_programs_that_ran_together_do_not_take_turns_for_each_message(mesh):
    desk = machine(mesh, "desk")
    programs = [await desk() for _ in range(MAX_RUNS + 2)]
    for number in range(200):
        await programs[number % len(programs)].send([number])
    await asyncio.gather(*(each.stop() for each in programs))
    await desk("desk/monitor")
    packer = Packer()
    await packer.register(await machine(mesh, "shop")())
    await mesh.until(lambda: len(packer.done) == 200, 6.0)


@pytest.mark.parametrize(("routing", "rounds"), [({}, 1), ({"choice": zmesh.Choice.RENDEZVOUS, "key": "customer"}, 3)])
@unhurried
async def test_work_of_ended_scripts_uses_an_explicit_concurrency_unless_it_has_one_key(mesh, routing, rounds):
    desk = machine(mesh, "desk")
    for number in range(3):
        script = await desk(f"desk/job-{number}")
        await script.send([number], to=zmesh.Capability("pack", **routing))
        await script.stop()
        await asyncio.sleep(0.05)
    await desk()
    handled = []

    async def pack(message):
        await asyncio.sleep(10)
        handled.append(int(message.payload))

    await (await machine(mesh, "shop")()).agent(None, ["pack"], handler=pack, concurrency=3)
    await asyncio.sleep(10 * rounds - 1)
    assert len(handled) == rounds - 1
    await mesh.until(lambda: handled == [0, 1, 2], 5.0)


@unhurried
async def test_running_programs_of_a_machine_do_not_wait_for_each_other(mesh):
    desk = machine(mesh, "desk")
    slow = await desk()
    quick = await desk()
    handled = []

    async def pack(message):
        await asyncio.sleep(100 if int(message.payload) == 0 else 0)
        handled.append(int(message.payload))

    await (await machine(mesh, "shop")()).agent(PACKER, handler=pack)
    await slow.send([0])
    await asyncio.sleep(1)
    await quick.send([1])
    await mesh.until(lambda: handled == [1], 1.0)


@unhurried
async def test_messages_for_an_absent_agent_delay_none_for_another_even_in_a_suspended_program(mesh):
    desk = machine(mesh, "desk")
    await run_script(desk, "desk/invoices", "id", [0])
    suspended = await desk("desk/invoices")
    suspended.host.pause()
    packer = Packer()
    await packer.register(await machine(mesh, "shop")(), agent_id=7)
    await (await desk()).send([1], to=7)
    await mesh.until(lambda: packer.done == [1], 4.0)
    suspended.host.kill()


@pytest.mark.parametrize(("ttl_ms", "wait_s"), [(0, STALL_S), (30_000, 3.0)])
@pytest.mark.parametrize("fault", ["suspended", "unrevivable"])
@unhurried
async def test_sibling_that_sends_nothing_is_reported_and_overtaken(mesh, monkeypatch, fault, ttl_ms, wait_s):
    async def fail(_home, _revival):
        await asyncio.sleep(0.1)
        raise JournalError("the disk has failed")

    desk = machine(mesh, "desk")
    await run_script(desk, "desk/invoices", "id", [0])
    sender = await desk()
    if fault == "suspended":
        suspended = await desk("desk/invoices")
        suspended.host.pause()
    else:
        monkeypatch.setattr(SimulatedMachineHome, "revive", fail)
    packer = Packer()
    await packer.register(await machine(mesh, "shop")())
    await sender.call(sender.network.registry.wait_for_agent, PACKER)
    await sender.send([1], **({"ttl_ms": ttl_ms} if ttl_ms else {}))
    await asyncio.sleep(wait_s - 1)
    assert packer.done == []
    await mesh.until(lambda: packer.done == [1], 2.0)
    assert any("desk/invoices may have earlier" in reason for reason in sender.incidents("messages_elsewhere"))

    monkeypatch.undo()
    if fault == "suspended":
        suspended.host.kill()
    await packer.expect(mesh, [1, 0], 70.0)


@unhurried
async def test_short_script_is_not_blocked_for_ever_by_a_suspended_sibling(mesh):
    desk = machine(mesh, "desk")
    await run_script(desk, "desk/invoices", "id", [0])
    suspended = await desk("desk/invoices")
    suspended.host.pause()
    packer = Packer()
    await packer.register(await machine(mesh, "shop")())
    script = await desk()
    await script.call(script.network.registry.wait_for_agent, PACKER)
    await script.send([1])
    await script.stop()
    await packer.expect(mesh, [1])
    suspended.host.kill()


@unhurried
async def test_sibling_with_a_new_incarnation_delays_nothing(mesh):
    desk = machine(mesh, "desk")
    packer = Packer()
    await packer.register(await machine(mesh, "shop")())
    first = await desk()
    await first.send([0])
    node = node_of(first.network)
    await first.call(node.bump_incarnation, node.record.incarnation + 1)
    await asyncio.sleep(3)
    await (await desk()).send([1])
    await mesh.until(lambda: packer.done == [0, 1], 2.0)


@pytest.mark.parametrize("kind", ["queue", "capability"])
@pytest.mark.parametrize("is_waiting", [False, True])
@unhurried
async def test_named_program_gets_its_name_from_a_revival_at_once(mesh, kind, is_waiting):
    simulated = SimulatedMachine(mesh, "desk")
    shop = machine(mesh, "shop")

    def desk(name=None):
        return Program(mesh, "").start_on(simulated, name)

    await introduce(kind, shop, desk, ["desk"])
    await run_script(desk, "desk/orders" if is_waiting else "desk/invoices", kind, range(10))
    await run_script(desk, "desk/invoices", kind, range(10, 20))
    await desk()
    packer = Packer()
    await receive(await shop(), kind, packer, work_s=2)
    await mesh.until(lambda: packer.done, 8.0)
    assert "desk/invoices" in simulated.revived_by
    starting = asyncio.ensure_future(desk("desk/invoices"))
    await mesh.until(lambda: "desk/invoices" not in simulated.revived_by, 0.5)
    await store(await starting, kind, [20])
    await packer.expect(mesh, range(21), 60.0)
