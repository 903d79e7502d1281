"""Nodes on the machines of ``tests/support/routers.py``: each is a process of ``resident_program.py``, with the usual
ports.
"""

from __future__ import annotations

import itertools
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support import PROGRAMS, python_path
from tests.support.namespaces import Machine

ROOT = Path(__file__).parents[2]
PROGRAM = PROGRAMS / "resident_program.py"
PATIENCE_S = 90.0  # longer than that of the program, which says where it was
POLL_S = 0.05
TRANSPORT = os.environ.get("TEST_TRANSPORT", "zeromq")
CONNECTION = {"zeromq": "tcp", "tls": "tls"}[TRANSPORT]  # as ``NodeInfo.connection`` names it


def soon(found: Callable[[], Any], complaint: Callable[[], object]) -> Any:
    """Ask again and again until the answer is true, and return it."""
    deadline = time.monotonic() + PATIENCE_S
    while not (answer := found()):
        assert time.monotonic() < deadline, complaint()
        time.sleep(POLL_S)
    return answer


class Resident:
    """One node. Calling it gives it an order, and returns the result."""

    def __init__(self, machine: Machine, agent_id: int, log: Path, source: Path, settings: dict[str, Any]) -> None:
        self.machine, self.agent_id, self.log = machine, agent_id, log
        self.name: str = settings["node_id"]
        self.home = Path(settings["home"])
        self._command = [sys.executable, str(PROGRAM), str(agent_id), json.dumps(settings)]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZMESH_")}
        self._variables = inherited | {"PYTHONPATH": python_path(source), "ZMESH_TRANSPORT": TRANSPORT}
        self.start()

    def start(self) -> None:
        """Start the process, and do not wait for it."""
        self._began: float | None = None
        with self.log.open("a") as log:
            self._process = self.machine.start(
                self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=self._variables
            )

    def kill(self) -> None:
        with self._process:
            self._process.kill()

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def began(self) -> float:
        """Wait until the node has joined. Returns the time at which it began to."""
        if self._began is None:
            self._began = self.result()
        return self._began

    def __call__(self, order: str, *arguments: object) -> Any:
        self.tell(order, *arguments)
        return self.result()

    def tell(self, order: str, *arguments: object) -> None:
        """Give an order, and leave its ``result`` for later."""
        self.began()
        print(json.dumps([order, *arguments]), file=self._process.stdin, flush=True)

    def result(self) -> Any:
        output = self._process.stdout
        assert output is not None
        line = output.readline() if select.select([output], [], [], PATIENCE_S)[0] else ""
        answer = json.loads(line or '{"error": "no answer"}')
        assert "error" not in answer, f"{self.name}: {answer['error']}\n{self.log.read_text()[-4000:]}"
        return answer["result"]

    def sees(self, other: Resident, **fields: object) -> dict[str, Any]:
        """Wait until the other node is up in this one's registry, with these fields of ``NodeInfo``."""

        def found() -> dict[str, Any] | None:
            node = self("members").get(other.name)
            return node if node is not None and fields.items() <= node.items() else None

        return dict(soon(found, lambda: f"{self.name} does not see {other.name} with {fields}: {self('members')}"))

    def says(self, part: str) -> str:
        """Wait for an incident with this in its reason, and return the reason. That of a problem may change."""

        def reasons() -> list[str]:
            return [reason for *_, reason in (*self("incidents"), *self("problems"))]

        return str(soon(lambda: [each for each in reasons() if part in each], reasons)[0])


class Residents:
    """Starts the nodes of one mesh, which end with the stack. The first one founds it, and invites the others."""

    def __init__(self, stack: ExitStack, directory: Path, **common: Any) -> None:
        self.all: list[Resident] = []
        self._stack, self._directory, self._common = stack, directory, {"mdns": False, **common}
        self._agent_ids = itertools.count(1)

    def start(self, name: str, machine: Machine, source: Path = ROOT, **settings: Any) -> Resident:
        """A node of this name, from this ``source``. Nodes of one machine share their home directory."""
        neighbours = [each for each in self.all if each.machine is machine]
        given = {"node_id": name, "home": str(neighbours[0].home if neighbours else self._directory / name)}
        if neighbours:
            neighbours[0].began()
        elif self.all:
            given["join"] = self.all[0]("invite")
        log = self._directory / f"{name}.log"
        resident = Resident(machine, next(self._agent_ids), log, source, self._common | given | settings)
        self._stack.callback(resident.kill)
        self.all.append(resident)
        return resident


def both_ways(order: str, one: Resident, other: Resident) -> list[Any]:
    """Have each of the two carry out the order with the other's agent, at the same time."""
    for resident in (one, other):
        resident.began()
    one.tell(order, other.agent_id)
    other.tell(order, one.agent_id)
    return [one.result(), other.result()]


@contextmanager
def nothing_is_lost(one: Resident, other: Resident) -> Iterator[None]:
    """Messages flow both ways during the block. Afterwards each durable and each acknowledged one must arrive."""
    both_ways("reach", one, other)
    both_ways("start_flow", one, other)
    yield
    both_ways("talk", one, other)
    for sender, receiver in ((one, other), (other, one)):
        words = sender("end_flow")
        soon(lambda: receiver("has_heard", *words), lambda: f"{receiver.name} lacks messages")  # noqa: B023 - called at once
