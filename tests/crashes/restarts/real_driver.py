"""Runs the programs of a restart trial as real processes."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from tests.crashes.restarts import application
from tests.crashes.restarts.application import DURABLE_ATTEMPTS, Operation, Outcome
from tests.crashes.restarts.model import Handled, Program, Violation
from tests.crashes.restarts.trial import MACHINES, Plan, RestartTrial
from tests.support.namespaces import Machine, make_machines

# -P keeps the current directory out of the path, so that PYTHONPATH can select another version of zmesh.
PYTHON = (sys.executable, "-P")
ZMESH = ("-c", "import sys; from zmesh.tools.start import zmesh; sys.exit(zmesh())")
ZMESH_NODE = ("-c", "import sys; from zmesh.tools.start import zmesh_node; sys.exit(zmesh_node())")
WITH_HOST_NAME = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"')


class RealDriver:
    """Each machine has a home and a log in ``directory``. Without namespaces, one machine runs on loopback."""

    lists_stopped_journals = True

    def __init__(self, directory: Path, namespaces: Sequence[Machine]) -> None:
        self._directory = directory
        self._namespaces = dict(zip(MACHINES, namespaces, strict=False))
        self._processes: dict[Program, Process] = {}
        # What zmesh calls each machine that has joined. Outside a namespace, that is the real host name.
        self._machine_names: dict[str, str] = {}
        self._handled_log = directory / "handled"
        self._handled_log.touch()

    async def start(self, program: Program) -> str:
        variables = {}
        if self._machine_names and program.machine not in self._machine_names:
            variables["ZMESH_JOIN"] = await self._invite()
        if program.fixed_name:
            variables["ZMESH_NAME"] = program.fixed_name.replace(program.machine, self._machine_names[program.machine])
        if program.kind == "zmesh-node":
            arguments = [*ZMESH_NODE, "--json"]
        else:
            arguments = [application.__file__, str(self._handled_log), str(program.agent_id), program.queue]
        self._processes[program] = await self._start_python(program.machine, arguments, variables)
        while (line := await self._read_line(program))["event"] != "banner":
            pass
        self._machine_names.setdefault(program.machine, line["node_id"])
        return line["node_id"]

    async def perform(self, program: Program, operations: Sequence[Operation]) -> list[Outcome]:
        self._processes[program].stdin.write(json.dumps(operations).encode() + b"\n")
        return [Outcome(*each) for each in await self._read_line(program)]

    async def stop(self, program: Program) -> None:
        process = self._processes[program]
        if program.kind == "zmesh-node" and process.returncode is None:
            process.terminate()
        process.stdin.close()
        await process.communicate()
        if process.returncode:
            raise ChildProcessError(f"{program} has exited with code {process.returncode}")

    async def kill(self, program: Program) -> None:
        process = self._processes[program]
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()

    def handled(self) -> Handled:
        lines = self._handled_log.read_text().splitlines()
        return [(receiver, int(number)) for receiver, number in map(str.split, lines)]

    async def close(self) -> None:
        await asyncio.gather(*map(self.kill, self._processes))

    async def _invite(self) -> str:
        command = await self._start_python(MACHINES[0], [*ZMESH, "invite"], {})
        output, _ = await command.communicate()
        return re.findall(r"zmesh1\.\S+", output.decode())[0]

    async def _start_python(self, machine: str, arguments: Sequence[str], variables: dict[str, str]) -> Process:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ZMESH_")}
        environment |= {"ZMESH_HOME": str(self._directory / machine), "ZMESH_DURABLE_ATTEMPTS": str(DURABLE_ATTEMPTS)}
        command = [*PYTHON, *arguments]
        if self._namespaces:
            command = self._namespaces[machine].inside([*WITH_HOST_NAME, machine, *command])
        else:
            environment |= {"ZMESH_LISTEN": "tcp://127.0.0.1:0", "ZMESH_MDNS": "no"}
        with (self._directory / f"{machine}.log").open("ab") as log:
            streams = {"stdin": PIPE, "stdout": PIPE, "stderr": log}
            # The large buffer holds the events that a zmesh-node prints, which nobody reads.
            return await asyncio.create_subprocess_exec(*command, env=environment | variables, limit=2**26, **streams)

    async def _read_line(self, program: Program) -> Any:
        if line := await self._processes[program].stdout.readline():
            return json.loads(line)
        log = (self._directory / f"{program.machine}.log").read_text()
        raise ChildProcessError(f"{program} has ended unexpectedly. Its machine's log ends with:\n{log[-2000:]}")


async def run_real(plan: Plan, directory: Path) -> list[Violation]:
    with ExitStack() as stack:
        driver = RealDriver(directory, make_machines(stack, plan.machines) if plan.machines > 1 else [])
        try:
            return await RestartTrial(plan, driver).run()
        finally:
            await driver.close()
