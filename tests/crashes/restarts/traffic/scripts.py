"""The last phase of a small plan: scripts run in turn on one machine, and store durable messages for one receiver."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

import zmesh
from tests.crashes.restarts.traffic.history import ScriptLog
from tests.crashes.restarts.traffic.plan import Kind, Script, Scripts
from zmesh.testing import Host, Place, Simulation
from zmesh.testing.environment.machine import SimulatedMachine, interrupt

RECEIVER = 200
LEDGER = zmesh.Capability("ledger")
HANG_S = 90.0
DELIVERY_S = 60.0
# All members know of a new durable queue group within this time.
SPREAD_S = 5.0


class ScriptTrial:
    """Each script ends before the next begins. Programs without messages take names, and revive the stopped nodes."""

    def __init__(
        self,
        scripts: Scripts,
        simulation: Simulation,
        machines: Mapping[str, SimulatedMachine],
        record: ScriptLog,
        log: Callable[[str], None],
    ) -> None:
        self._scripts = scripts
        self._simulation = simulation
        self._machine = machines[scripts.machine]
        self._receiving_machine = machines[scripts.receiving_machine]
        self._record = record
        self._log = log
        self._receiver: Host | None = None
        self._neighbours: list[Host] = []

    async def run(self) -> None:
        self._record.began_at = self._simulation.world.now
        if self._scripts.kind is Kind.DURABLE_QUEUE:
            await self._introduce_group()
        for script in self._scripts.runs:
            await self._set_neighbours(script.neighbours)
            await self._set_receiver(is_running=script.has_receiver)
            await self._run_script(script)
        await self._set_neighbours(1)
        await self._set_receiver(is_running=True)
        deadline = self._simulation.world.now + DELIVERY_S
        while self._simulation.world.now < deadline and self._record.undelivered():  # noqa: ASYNC110 - other loops
            await asyncio.sleep(0.5)
        await self._set_neighbours(0)
        await self._set_receiver(is_running=False)

    async def _introduce_group(self) -> None:
        """A durable queue group exists from its first member's start, and a machine must learn of it."""
        await self._set_receiver(is_running=True)
        await self._set_neighbours(1)
        await asyncio.sleep(SPREAD_S)
        await self._run_script(Script(name=None, messages=1))
        await asyncio.sleep(SPREAD_S)

    async def _set_neighbours(self, count: int) -> None:
        while len(self._neighbours) < count:
            self._neighbours.append(await self._machine.start(self._idle))
            await asyncio.sleep(0.1)
        while len(self._neighbours) > count:
            await self._stop(self._neighbours.pop(0))

    async def _set_receiver(self, *, is_running: bool) -> None:
        if is_running and self._receiver is None:
            self._receiver = await self._receiving_machine.start(self._receive)
            self._log(f"the scripts' receiver starts as {self._receiver.name}")
            await asyncio.sleep(1.0)
        elif self._receiver is not None and not is_running:
            self._log("the scripts' receiver stops")
            await self._stop(self._receiver)
            self._receiver = None

    async def _stop(self, host: Host) -> None:
        run = host.run
        interrupt(host)
        await self._simulation.until(lambda: not host.is_up or host.run != run, HANG_S, f"{host.name} has ended")

    async def _run_script(self, script: Script) -> None:
        expected = len(self._record.stored) + script.messages
        host = await self._machine.start(partial(self._send, script), script.name)
        run = host.run
        await self._simulation.until(lambda: len(self._record.stored) == expected, HANG_S, "a script has sent")
        if script.crashes:
            host.kill()
        await self._simulation.until(lambda: not host.is_up or host.run != run, HANG_S, f"{host.name} has ended")
        self._log(f"{host.name} has stored up to {expected - 1}, and has {'crashed' if script.crashes else 'ended'}")
        await asyncio.sleep(0.05)

    # -- the programs --------------------------------------------------------------------------------------------------

    async def _idle(self, place: Place) -> None:
        async with place.network:
            await asyncio.Event().wait()

    async def _send(self, script: Script, place: Place) -> None:
        async with place.network as network:
            for _ in range(script.messages):
                number = len(self._record.stored)
                if self._scripts.kind is Kind.DURABLE_QUEUE:
                    await network.topic("entries", int).publish(number, durable=True)
                else:
                    to = LEDGER if self._scripts.kind is Kind.DURABLE_WORK else RECEIVER
                    await network.send(to, b"%d" % number, durable=True)
                self._record.stored.append(place.name)
            if script.crashes:
                await asyncio.Event().wait()

    async def _receive(self, place: Place) -> None:
        async def enter(number: int) -> None:
            await asyncio.sleep(self._scripts.handler_s)
            self._record.handled.append(number)

        async def handle(message: zmesh.AgentMessage) -> None:
            await enter(int(message.payload))

        async with place.network as network:
            if self._scripts.kind is Kind.DURABLE_QUEUE:
                await network.serve(zmesh.subscriber("entries", queue="ledger", durable=True)(enter))
            else:
                await network.register_agent(RECEIVER, [LEDGER.name], handle)
            await asyncio.Event().wait()
