"""Ctrl-C and SIGTERM for the programs of a simulated machine."""

import asyncio

import pytest

from tests.support.directed import directed
from zmesh import UsageError
from zmesh.base.process.loop import is_terminating
from zmesh.testing.environment.machine import SimulatedMachine, interrupt, terminate

HOUR_S = 3600.0


@pytest.mark.parametrize(("send_signal", "is_sigterm"), [(interrupt, False), (terminate, True)])
@directed
async def test_a_signal_cancels_one_process_and_only_sigterm_marks_it_as_terminating(mesh, send_signal, is_sigterm):
    seen = []

    async def main(place):
        try:
            await asyncio.sleep(HOUR_S)
        finally:
            seen.append((place.name, is_terminating()))

    desk = SimulatedMachine(mesh, "desk")
    first = await desk.start(main)
    second = await desk.start(main)
    send_signal(first)
    await mesh.until(lambda: not first.is_up, 1.0)
    assert seen == [("desk", is_sigterm)]

    # Neither a sibling nor the next process of the same name inherits the state.
    interrupt(second)
    await mesh.until(lambda: not second.is_up, 1.0)
    interrupt(await desk.start(main))
    await mesh.until(lambda: not first.is_up, 1.0)
    assert seen[1:] == [("desk/2", False), ("desk", False)]


@directed
async def test_a_signal_needs_a_running_program(mesh):
    host = await SimulatedMachine(mesh, "desk").start(lambda _place: asyncio.sleep(0))
    await mesh.until(lambda: not host.is_up, 1.0)
    with pytest.raises(UsageError, match="runs no program"):
        terminate(host)
