"""``LeftoverJournals``: delivers the durable messages in the journals of workers that no longer run.

Each worker stores its durable messages in a journal under its own name. That name can fall out of use, for example
when the node restarts with fewer workers. Only a node with the journal's name can deliver the messages without changing
their order and their ids. So a worker process without user code, the *delivery process*, runs under that name until
the journal is empty.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Final

from zmesh import AgentNetwork, IncidentKind
from zmesh.base.sqlite.files import holds_messages
from zmesh.node.network import node_of
from zmesh.tools.framework.options import NodeSettings, keystore_of
from zmesh.tools.framework.terminal import cancel_and_wait
from zmesh.tools.hash_seed import seed_of
from zmesh.tools.node_lifecycle import STOP_TIMEOUT_S
from zmesh.tools.workers.channel import Join, Load
from zmesh.tools.workers.names import DELIVERY_PID_FILE, worker_number, worker_settings
from zmesh.tools.workers.process import ForkServer, WorkerFailed, WorkerProcess
from zmesh.tools.workers.reloader import WorkingDirectory

CHECK_S: Final = 2.0  # Journals are checked repeatedly, because a dead letter may be replayed at any time.
OVERDUE_S: Final = 15.0  # A journal that is not empty after this long is reported.
# How long to wait after a delivery process has failed.
RETRY_S: Final = 30.0


class LeftoverJournals:
    """Runs a delivery process for each unused worker name of this node whose journal has messages."""

    def __init__(self, network: AgentNetwork, settings: NodeSettings, is_used: Callable[[str], bool]) -> None:
        """``is_used(name)`` returns whether a regular worker has that name, or is about to take it."""
        self._network = network
        # ``agent`` lists the user's modules, which a delivery process must not load.
        self._settings = dataclasses.replace(settings, agent=(), worker_memory_limit=None)
        self._is_used = is_used
        self._keystore = keystore_of(network.config.with_changes(mesh=network.info().mesh))
        self._incidents = node_of(network).plane.runtime.incidents
        self._deliveries: dict[str, asyncio.Task[None]] = {}
        # For each journal that was found empty, this dict has the result of ``_version_of`` at that time.
        self._empty_versions: dict[str, tuple[int, ...]] = {}
        self.workers_changed = asyncio.Event()

    async def run(self) -> None:
        """Deliver until cancelled. A node without such journals only waits for ``workers_changed``."""
        try:
            while True:
                self.workers_changed.clear()
                journals = await asyncio.to_thread(self._keystore.journals)
                # The number is 0 for a name that belongs to no worker of this node.
                own_workers = [name for name in journals if worker_number(self._network.node_id, name) > 0]
                unused = [name for name in own_workers if not self._is_used(name)]
                for name in unused:
                    await self._deliver_if_needed(name, journals[name])
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.workers_changed.wait(), CHECK_S if unused else None)
        finally:
            await asyncio.gather(*map(self.free_name, list(self._deliveries)))

    async def free_name(self, name: str) -> None:
        """Stop the delivery process with this name, if there is one."""
        if (delivery := self._deliveries.get(name)) is not None:
            if not delivery.cancelling():
                delivery.cancel()
            await asyncio.wait([delivery])

    async def _deliver_if_needed(self, name: str, path: Path) -> None:
        """Start a delivery process if the journal has messages, and no process has or needs its name."""
        if name in self._deliveries and not self._deliveries[name].done():
            return
        version = _version_of(path)
        if self._empty_versions.get(name) == version:
            return
        running_nodes = await asyncio.to_thread(self._keystore.running)
        if any(node.node_id == name for node in running_nodes):
            return
        if not await asyncio.to_thread(holds_messages, path, with_received=True):
            self._empty_versions[name] = version
        # Check again, because a regular worker may have taken the name during the waits above.
        elif not self._is_used(name):
            self._deliveries[name] = asyncio.ensure_future(self._deliver(name, path))

    async def _deliver(self, name: str, path: Path) -> None:
        """Run one delivery process, and report an incident for as long as it is overdue."""
        reason = (
            f"the former worker {name} has durable messages that cannot be delivered yet: start their receivers. "
            f"'zmesh dead-letters list --waiting --node {name}' shows those that it has to send"
        )
        overdue = asyncio.get_running_loop().call_later(
            OVERDUE_S, lambda: self._incidents.begin(IncidentKind.MESSAGES_ELSEWHERE, source=name, reason=reason)
        )
        try:
            process = await self._run_process(name, path.with_name(DELIVERY_PID_FILE))
            # The pause also lets a command that has stopped the process open the journal.
            await asyncio.sleep(RETRY_S if process.has_failed else CHECK_S)
        finally:
            overdue.cancel()
            self._incidents.end(IncidentKind.MESSAGES_ELSEWHERE, source=name)

    async def _run_process(self, name: str, pid_file: Path) -> WorkerProcess:
        """Run a delivery process until it exits. Other commands find it by ``pid_file``, in order to stop it."""
        settings = worker_settings(self._network, self._settings, name)
        _, _, label = name.partition("/")
        # The process imports no user code, so it needs no working directory. It has no number in the pool either.
        load = Load(settings, label, shares_prompt=False, directory=WorkingDirectory(resolved=b"", linked=b""))
        process = WorkerProcess(number=0, name=name, load=load)
        # All workers of a mesh derive the same PYTHONHASHSEED from the key of its handshake port.
        hash_seed = seed_of(node_of(self._network).home.identity.gate_public)
        fork_server = ForkServer(hash_seed, prompt=None)
        watching = asyncio.ensure_future(process.watch(fork_server))
        try:
            with contextlib.suppress(WorkerFailed):
                await process.wait_until_loaded()
                with contextlib.suppress(OSError):
                    await asyncio.to_thread(pid_file.write_text, str(process.pid))
                process.send(Join(is_drained=False, is_replacement=False, only_delivers=True))
                await process.wait_until_exited()
        finally:
            process.request_stop(skips_grace_period=True)
            await process.kill_after(STOP_TIMEOUT_S)
            await cancel_and_wait(watching)  # This cancels the task, and waits for it.
            await fork_server.close()
            with contextlib.suppress(OSError):
                await asyncio.to_thread(pid_file.unlink)
        return process


def _version_of(path: Path) -> tuple[int, ...]:
    """A value that changes when a process writes to a journal.

    The directory's time is included, because a killed process may leave only a new write-ahead log beside the file.
    """
    try:
        return path.stat().st_mtime_ns, path.parent.stat().st_mtime_ns
    except OSError:
        return ()
