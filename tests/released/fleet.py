"""The machines of ``test_upgrade.py``, the work that they do, and the checks of what they have confirmed."""

import asyncio
import json
import os
import shutil
import signal
import sys
from contextlib import asynccontextmanager, suppress
from itertools import count, product
from pathlib import Path

import zmesh
from tests.released import upgraded_machine
from tests.released.releases import LATEST, VERSIONS, short_version
from tests.support import python_path
from tests.support.processes import ROOT
from tests.support.real_fixtures import source_of
from tests.support.real_meshes import LOOPBACK, PATIENCE_S, until

OLD, NEW = VERSIONS[LATEST], zmesh.__version__
PERMANENT = list(upgraded_machine.INBOXES)
# These ephemeral machines run before and after an upgrade.
CONTAINERS = EARLY_CONTAINER, LATE_CONTAINER = "early-container", "late-container"
# How long a call may take that is allowed to fail.
ATTEMPT_S = 1.5
POLL_S = 0.1
# The long lease outlasts a test, and the short one expires during it.
LONG_LEASE_S, SHORT_LEASE_S = 600, 5
COMMAND = "from zmesh.tools.start import zmesh; zmesh()"
UNAVAILABLE = {"MinorityPartition", "RequestTimeout", "TimeoutError", "UnknownAgent"}


class Unavailable(Exception):
    """A call has failed in a way that a partition explains."""


class Machine:
    """A home directory, and the process of ``upgraded_machine.py`` that runs in it."""

    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self.home = folder / name
        self.log = folder / f"{name}.log"
        self.version = ""
        self.addresses = []
        self.serves_jobs = False
        self._folder = folder
        self._process = None
        self._reader = None
        self._numbers = count()
        self._calls = {}

    async def start(self, source: Path, **settings) -> None:
        settings |= {"home": str(self.home), "node_id": self.name, "listen": LOOPBACK}
        command = sys.executable, "-P", upgraded_machine.__file__, self._folder, json.dumps(settings)
        pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
        environment = os.environ | {"PYTHONPATH": python_path(source)}
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(*command, **pipes, stderr=log, env=environment)
        line = await self._process.stdout.readline()
        assert line, f"{self.name} has not started"
        self.version, self.addresses = json.loads(line)
        self.serves_jobs = False
        self._reader = asyncio.create_task(self._read_results())

    async def _read_results(self) -> None:
        async for line in self._process.stdout:
            number, outcome = json.loads(line)
            if not self._calls[number].cancelled():
                self._calls[number].set_result(outcome)

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        if self._process is None:
            return
        with suppress(ProcessLookupError):
            self._process.send_signal(number)
        await self._process.wait()
        if self._reader is not None:
            await self._reader
        self._process.stdin.close()
        self._process = None
        self.version = ""

    async def call(self, method: str, *arguments):
        number = next(self._numbers)
        self._calls[number] = asyncio.get_running_loop().create_future()
        self._process.stdin.write(json.dumps([number, method, *arguments]).encode() + b"\n")
        outcome = await self._calls[number]
        if outcome.get("error") in UNAVAILABLE:
            raise Unavailable(f"{self.name}: {method}{arguments}: {outcome}")
        assert "error" not in outcome, f"{self.name}: {method}{arguments}: {outcome}"
        return outcome["result"]

    async def wait_for(self, condition, method: str, *arguments, patience_s: float = PATIENCE_S):
        """Repeat a call until it is available, and its result meets the condition."""
        deadline = asyncio.get_running_loop().time() + patience_s
        while True:
            try:
                found = await self.call(method, *arguments)
            except Unavailable as error:
                found = error
            else:
                if condition(found):
                    return found
            assert asyncio.get_running_loop().time() < deadline, f"{self.name}: {method}{arguments} gives {found!r}"
            await asyncio.sleep(POLL_S)

    async def wait_for_report(self, method: str, kind: str, text: str = "") -> None:
        """Wait until the machine's "incidents" or "problems" have one of this kind, with ``text`` in its reason."""
        await self.wait_for(lambda found: any(each == kind and text in reason for each, reason in found), method)

    async def insist(self, method: str, *arguments):
        """Repeat a call until it is available. A wrong result is never retried."""
        return await self.wait_for(lambda _: True, method, *arguments)


class Fleet:
    """The machines, and what they have confirmed."""

    def __init__(self, folder: Path) -> None:
        self.machines = {name: Machine(folder, name) for name in (*PERMANENT, *CONTAINERS)}
        self.founder = self.machines["founder"]
        self._folder = folder
        self._sources = {OLD: source_of(LATEST, folder), NEW: ROOT}
        self._stages = count()
        self.writes = []
        self.jobs = []
        self.started_jobs = []
        self.messages = []
        self.fencing_tokens = []
        # What a read of the shared key of each level may return: the last confirmed value, or a later attempt.
        self._possible_values = {"QUORUM": [""], "STRONG": [""]}
        (folder / "effects").touch()

    def running(self, version: str = "") -> list[Machine]:
        return [each for each in self.machines.values() if each.version and version in ("", each.version)]

    def effects(self) -> list[str]:
        return (self._folder / "effects").read_text().splitlines()

    async def start(self, name: str, version: str, **settings) -> None:
        """The machine is given the addresses of both versions, and must meet exactly the machines of its own."""
        bootstrap = [address for each in self.running() for address in each.addresses]
        settings["voter"] = name in PERMANENT
        await self.machines[name].start(self._sources[version], bootstrap=bootstrap, **settings)
        assert self.machines[name].version == version
        side = sorted(each.name for each in self.running(version))
        for machine in self.running(version):
            await machine.wait_for(side.__eq__, "members")

    async def create(self) -> None:
        await self.start("founder", OLD)
        for name in PERMANENT[1:]:
            await self.start(name, OLD, join=await self.founder.call("invite", False))
        await self.start_container(EARLY_CONTAINER)

    async def start_container(self, name: str) -> None:
        await self.start(name, self.founder.version, join=await self.founder.call("invite", True))

    async def remove_container(self) -> None:
        container = self.machines[EARLY_CONTAINER]
        await container.stop()
        shutil.rmtree(container.home)

    async def upgrade(self, name: str, stop_signal: signal.Signals = signal.SIGTERM) -> None:
        await self.machines[name].stop(stop_signal)
        await self.start(name, NEW)
        if self.running(OLD):
            await self.check_that_both_sides_report_the_refusal(name)

    async def stop_all(self) -> None:
        await self.remove_container()
        await asyncio.gather(*(machine.stop() for machine in self.running()))

    async def run_old_command(self, name: str, *words: object) -> None:
        command = sys.executable, "-P", "-c", COMMAND, *words, "--home", self.machines[name].home
        environment = os.environ | {"PYTHONPATH": python_path(self._sources[OLD])}
        process = await asyncio.create_subprocess_exec(*command, env=environment)
        assert await process.wait() == 0

    async def wait_for_three_voters(self) -> None:
        await self.founder.insist("put", "STRONG", "created", "", PATIENCE_S)
        await self.founder.wait_for(sorted(PERMANENT).__eq__, "voters")

    # -- work ----------------------------------------------------------------------------------------------------------

    async def work(self, available: list[Machine], uses_store: bool = True) -> None:
        """Let every running machine work. All calls of the ``available`` ones must succeed, and others may fail."""
        stage = next(self._stages)
        for machine in self.running():
            if uses_store and machine.name in PERMANENT and not machine.serves_jobs:
                await machine.call("serve_jobs", "order")
                machine.serves_jobs = True
        async with asyncio.TaskGroup() as tasks:
            for machine in self.running():
                label = f"{stage}-{machine.name}"
                is_available = machine in available
                tasks.create_task(self._write(machine, "EVENTUAL", label, True))
                for way, to in product(("direct", "capability", "group"), PERMANENT):
                    tasks.create_task(self._send(machine, way, to, f"{label} {way} {to}"))
                if uses_store:
                    for level in self._possible_values:
                        tasks.create_task(self._write(machine, level, label, is_available))
                    for function in "order", "report":
                        tasks.create_task(self._spawn(machine, function, label, is_available))
            if uses_store:
                tasks.create_task(self._ask_for_lock())
                for level in self._possible_values:
                    tasks.create_task(self._share_key(level, stage, available))

    async def _attempt(self, machine: Machine, is_available: bool, method: str, *arguments):
        if is_available:
            return await machine.insist(method, *arguments, PATIENCE_S)
        return await machine.call(method, *arguments, ATTEMPT_S)

    async def _write(self, machine: Machine, level: str, label: str, is_available: bool) -> None:
        with suppress(Unavailable):
            await self._attempt(machine, is_available, "put", level, f"{level}/{label}", label)
            self.writes.append((level, label))

    async def _share_key(self, level: str, stage: int, available: list[Machine]) -> None:
        """The machines read and write one key in turn. A second store or quorum would return a replaced value."""
        possible = self._possible_values[level]
        for machine in self.running():
            with suppress(Unavailable):
                assert await self._attempt(machine, machine in available, "get", level, level) in possible
                value = f"{stage}-{machine.name}"
                possible.append(value)
                await self._attempt(machine, machine in available, "put", level, level, value)
                possible[:] = [value]

    async def _spawn(self, machine: Machine, function: str, name: str, is_available: bool) -> None:
        with suppress(Unavailable):
            await self._attempt(machine, is_available, "spawn", function, name)
            self.jobs.append((function, name))
            if function == "order" and is_available:
                await until(lambda: f"packing {name}" in self.effects(), f"the job {name} is in its second step")
                self.started_jobs.append(name)

    async def _send(self, machine: Machine, way: str, to: str, text: str) -> None:
        if way == "direct" or self.machines[to].version == machine.version:
            await machine.insist("send", way, to, text)
            self.messages.append(text)
        else:
            with suppress(Unavailable):
                await machine.call("send", way, to, text)
                self.messages.append(text)

    async def take_lock(self, name: str, ttl_s: float = LONG_LEASE_S) -> None:
        self.fencing_tokens.append(await self.machines[name].insist("lock", ttl_s, PATIENCE_S))
        assert set(await self.lock_holders()) <= {name}

    async def lock_holders(self) -> list[str]:
        return [machine.name for machine in self.running() if await machine.call("holds_lock")]

    async def _ask_for_lock(self) -> None:
        async def ask(machine: Machine) -> None:
            with suppress(Unavailable):
                if not await machine.call("holds_lock"):
                    self.fencing_tokens.append(await machine.call("lock", SHORT_LEASE_S, ATTEMPT_S))

        await asyncio.gather(*map(ask, self.running()))
        assert len(await self.lock_holders()) <= 1

    # -- checks --------------------------------------------------------------------------------------------------------

    async def check_that_both_sides_report_the_refusal(self, upgraded: str) -> None:
        await self.machines[upgraded].wait_for_report("problems", "wrong_version", f"zmesh {short_version(LATEST)}")
        assert "could create a second store" in await self.machines[upgraded].call("recover_store")
        for machine in self.running(OLD):
            await machine.wait_for_report("incidents", "refused_introduction", "protocol version")

    async def check_that_nothing_is_lost(self) -> None:
        await self.start_container(LATE_CONTAINER)
        await self.work(self.running())
        (self._folder / "finish").touch()
        await self.founder.call("serve_jobs", "report")
        for machine, (level, label) in product(self.running(), self.writes):
            read = "get", level, f"{level}/{label}", PATIENCE_S
            if level == "EVENTUAL":
                await machine.wait_for(label.__eq__, *read)
            else:
                assert await machine.insist(*read) == label
        for function, name in self.jobs:
            assert await self.founder.insist("result", function, name) == name
        for name in self.started_jobs:
            assert self.effects().count(f"reserved {name}") == 1

        expected = {f"handled {text}" for text in self.messages}
        with suppress(AssertionError):
            await until(lambda: expected <= set(self.effects()), "all messages are handled")
        assert expected - set(self.effects()) == set()
        if not await self.lock_holders():
            await self.take_lock("founder")
        assert self.fencing_tokens == sorted(set(self.fencing_tokens))
        # Machines that share a computer may wait a minute for their votes.
        await self.founder.wait_for(sorted(PERMANENT).__eq__, "voters", patience_s=60 + PATIENCE_S)
        for machine in self.running():
            assert await machine.call("dead_letters") == []
            # Each start has new ports, and a mismatch at a former address is listed for two more minutes.
            await machine.wait_for(lambda problems: all(kind == "wrong_version" for kind, _ in problems), "problems")
            assert "strong_store_differs" not in dict(await machine.call("incidents"))


@asynccontextmanager
async def released_mesh(folder: Path):
    fleet = Fleet(folder)
    try:
        async with asyncio.timeout(5 * PATIENCE_S):
            await fleet.create()
            yield fleet
    finally:
        for machine in fleet.machines.values():
            await machine.stop(signal.SIGKILL)
            if machine.log.exists():
                print(f"-- {machine.name}", machine.log.read_text(), sep="\n")
