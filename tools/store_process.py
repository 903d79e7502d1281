"""The *store node* ``MACHINE/store``: a process that ``zmesh-node --agent`` starts to run the machine's Raft replica.

User code can stall a Raft replica in the same process, by blocking the event loop or by holding the GIL. Every job and
lock of the machine then stalls too. The store node avoids this because it runs no user code. The machine's other nodes
recognize it by its name, and let it run the replica (``zmesh/state/strong/placement.py``). With ``--workers``, no store
node is needed, because the supervisor runs no user code either.

Three processes take part:

    the parent      the node with the user's code, which decides when the store node runs (``StoreProcess``)
    the launcher    an orphan that starts the store node, and reports its process id and exit code (``LAUNCHER``)
    the child       the store node itself (``main``)

The launcher stands between the other two because ``os.wait`` in the user's code would wait for a direct child. All
three share one socket. The parent writes the settings, and later ``STOP``. The child writes its incidents.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

import zmesh
from zmesh.base.config import NetworkConfig, endpoint_of, parse_listen
from zmesh.base.incidents import Incident
from zmesh.base.model import STORE_NODE
from zmesh.base.process.forks import direct_descriptors
from zmesh.base.process.threads import in_thread
from zmesh.base.system.restrictions import starting_process
from zmesh.base.version import PROTOCOL_VERSION, describe_mismatch
from zmesh.errors import NetworkError
from zmesh.tools.framework.options import join_beside_local_nodes, keystore_of
from zmesh.tools.framework.terminal import cancel_and_wait
from zmesh.tools.installed_version import describe_installed_mismatch

if TYPE_CHECKING:
    from zmesh import AgentNetwork

_log = logging.getLogger("zmesh.node")

# The child process runs this code. Its arguments are the parent's ``sys.path``, so that both import the same zmesh.
PROGRAM: Final = (
    "import sys; sys.path[:] = sys.argv[1:]; from zmesh.tools.store_process import main; "
    f"sys.exit(main({PROTOCOL_VERSION}))"
)
# This program detaches the store node. It forks, and the original process exits. The orphan that remains starts the
# command in its arguments, prints that command's process id, and later prints its exit code. Both processes ignore the
# signals that are sent to the whole process group, because the parent node decides when they stop.
LAUNCHER: Final = """
import os, sys
try:
    if os.fork():
        os._exit(0)
    import signal
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ)
except BlockingIOError:
    sys.exit("zmesh-node: the limit of tasks (TasksMax) leaves no room for the process of the Raft replica")
try:
    os.write(1, b"%d\\n" % pid)
    os.write(1, b"%d\\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
except OSError:
    pass
"""
# The parent waits at least this long before it checks again whether a store node is needed.
CHECK_S: Final = 1.0
# This is the longest delay before a failing store node is restarted.
MAX_BACKOFF_S: Final = 60.0
# The store node has this long to hand over its role as a Raft voter and shut down, before it is killed.
STOP_S: Final = 8.0
# The parent sends this to stop the child. If standard input ends without it, the parent has crashed.
STOP: Final = b"stop"
# The child forwards the incidents whose kinds have these prefixes. The parent notices all others itself.
FORWARDED: Final = ("strong_", "corrupt_", "repaired_", "internal_")


# -- the parent --------------------------------------------------------------------------------------------------------


class StoreProcess:
    """Manages the store node, a child process that takes over this node's Raft replica.

    The child is restarted with backoff if it exits. While it is not running, this node runs the replica itself.
    """

    def __init__(self, network: AgentNetwork, report: Callable[[Incident], None]) -> None:
        self._network = network
        self._report = report
        self._writer: asyncio.StreamWriter | None = None
        self._child_task: asyncio.Task[int] | None = None  # This task ends with the store node's process.
        # The store node's process id is 0 until the launcher has reported it.
        self._pid = 0
        self._backoff_s = CHECK_S

    async def run(self, *, application_needs_store: bool) -> None:
        """Keep a store node running whenever this node has a Raft replica to hand over, until cancelled.

        If the application needs the Raft store, and this machine has the certificate authority, the store node starts
        without waiting for a replica. It is then running before user code can block this process.
        """
        if not await asyncio.to_thread(self._is_reachable):
            return
        starts_early = application_needs_store and self._network.info().has_authority
        if self._is_needed(requires_replica=not starts_early):
            await self._run_child_and_back_off()
        while True:
            await asyncio.sleep(CHECK_S)
            await self._wait_until_needed()
            # The wait also ends when this node leaves the mesh.
            if self._is_needed():
                mismatch = describe_installed_mismatch(f"a new process for {self._name}", self._network.node_id)
                if mismatch:
                    _log.warning("this process keeps running the Raft replica, because %s", mismatch)
                    return
                await self._run_child_and_back_off()

    async def _run_child_and_back_off(self) -> None:
        """Run the store node until it exits, and then pause. The pause doubles while the process keeps exiting soon."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        await self._run_child()
        was_stable = loop.time() - began > MAX_BACKOFF_S
        self._backoff_s = CHECK_S if was_stable else min(2 * self._backoff_s, MAX_BACKOFF_S)
        await asyncio.sleep(self._backoff_s)

    async def _wait_until_needed(self) -> None:
        # ``watch`` begins by yielding the existing nodes, so the first check happens immediately.
        async for _ in self._network.registry.watch():
            if self._is_needed():
                return

    def _is_reachable(self) -> bool:
        """Whether other machines could probably connect to a store node on this machine.

        The store node needs additional ports. If the user has configured a fixed port or an advertised address for this
        node, a firewall or a NAT probably blocks additional ports. That does not matter if no other machine has ever
        joined the mesh (``is_alone``).
        """
        config = self._network.config
        _, port = parse_listen(config.listen)
        is_fixed = bool(port or config.advertise)
        return not is_fixed or keystore_of(config.with_changes(mesh=self._network.info().mesh)).is_alone()

    def _is_needed(self, *, requires_replica: bool = True) -> bool:
        """Whether to start a store node now."""
        config = self._network.config
        uses_etcd = config.strong is not None
        if uses_etcd or config.voter is False:
            return False
        records = {record.node_id: record for record in self._network.registry.records_up() if not record.client}
        if self._name in records:
            return False
        return not requires_replica or bool(records[self._network.node_id].replicas)

    @property
    def _name(self) -> str:
        return f"{self._network.node_id.partition('/')[0]}/{STORE_NODE}"

    def _child_config(self) -> NetworkConfig:
        config = self._network.config
        host, port = parse_listen(config.listen)
        # A fixed port is taken by this node, so let the system choose another one.
        listen = config.listen if port is None else endpoint_of(host, 0)
        return config.with_changes(
            node_id=self._name,
            home=config.home.absolute(),
            mesh=self._network.info().mesh,
            join=None,
            listen=listen,
            advertise=(),
            discover=(),
            mdns=False,
            relay=False,
        )

    async def _run_child(self) -> None:
        self._child_task = asyncio.ensure_future(self._launch_and_follow())
        try:
            # The store node outlasts the cancellation of ``run``, until ``close``.
            code = await asyncio.shield(self._child_task)
        except OSError as error:
            _log.warning("cannot start %s, so this process keeps running the Raft replica: %s", self._name, error)
            return
        if code:
            _log.warning("%s exited with code %d; this process runs the Raft replica meanwhile", self._name, code)

    async def _launch_and_follow(self) -> int:
        """Start the store node, and report its incidents until it has exited. Returns its exit code."""
        ours, theirs = socket.socketpair()
        # The store node relies on EOF to detect that this process has crashed, so forks must not keep the socket open.
        descriptor = ours.fileno()
        direct_descriptors.add(descriptor)
        try:
            with theirs:
                ours.sendall(pickle.dumps(self._child_config()))
                launcher = _launch(theirs)
            # Reap the launcher's original process, which exits as soon as it has forked.
            await asyncio.shield(in_thread(launcher.wait))
            reader, self._writer = await asyncio.open_unix_connection(sock=ours)
            return await self._follow(reader)
        finally:
            direct_descriptors.discard(descriptor)
            (self._writer or ours).close()
            self._writer = None
            self._pid = 0

    async def _follow(self, reader: asyncio.StreamReader) -> int:
        """Report the child's incidents. ``LAUNCHER`` also writes two numbers: the process id, then the exit code."""
        with contextlib.suppress(ConnectionError):  # The store node has exited without reading its input.
            async for line in reader:
                message: Incident | int = msgspec.json.decode(line, type=Incident | int)
                if isinstance(message, Incident):
                    self._report(message)
                elif not self._pid:
                    self._pid = message
                else:
                    return message
        # The socket has closed without an exit code, which counts as a failure.
        return 1

    async def close(self) -> None:
        """Stop the store node. Call this after the parent has left the mesh, because leaving uses the Raft store."""
        if self._child_task is None:
            return
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(STOP)
            await asyncio.wait([self._child_task], timeout=STOP_S)
        if self._pid:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)
            await asyncio.wait([self._child_task], timeout=STOP_S)
        # Cancel the task if it is still running, and wait for its end.
        await cancel_and_wait(self._child_task)


def _launch(channel: socket.socket) -> subprocess.Popen[bytes]:
    """Start the store node with ``channel`` as its standard input and output. The returned process exits at once."""
    # Only the parent may report the service's state to systemd, which listens at ``NOTIFY_SOCKET``.
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    command = [sys.executable, "-P", "-S", "-c", LAUNCHER, sys.executable, "-c", PROGRAM, *sys.path]
    with starting_process():
        return subprocess.Popen(command, stdin=channel.fileno(), stdout=channel.fileno(), env=environment)


# -- the child ---------------------------------------------------------------------------------------------------------


def main(parent_version: int = 0) -> int:
    """Run the store node in the child process, and return its exit code. The parent passes its protocol version."""
    if parent_version != PROTOCOL_VERSION:
        mismatch = describe_mismatch("the zmesh-node on this machine", parent_version, "its new store process")
        sys.stderr.write(f"{mismatch}\n")
        return 1
    sys.argv[:] = ["zmesh-node"]  # The mesh lists this as the node's program.
    logging.getLogger().addHandler(logging.NullHandler())
    try:
        # Read without buffering, because a buffer might also consume the ``STOP`` that follows the settings.
        with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as parent:
            config = pickle.load(parent)  # noqa: S301 - The data comes from the parent process.
    except EOFError, pickle.UnpicklingError:  # The parent has crashed.
        return 1
    return zmesh.run(_serve(config))


async def _serve(config: NetworkConfig) -> int:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    threading.Thread(target=_wait_for_parent, args=(lambda: loop.call_soon_threadsafe(stop.set),), daemon=True).start()
    network = zmesh.AgentNetwork(config)
    try:
        await join_beside_local_nodes(network)
    except NetworkError as error:
        if any(node.node_id == config.node_id for node in keystore_of(config).running()):
            return 0  # Another process of this machine has started a store node first.
        sys.stderr.write(f"{config.node_id}: {error}\n")
        return 1
    forwarding = asyncio.ensure_future(_forward_incidents(network))
    await stop.wait()
    forwarding.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await forwarding
    await network.leave_network()
    return 0


def _wait_for_parent(stop: Callable[[], object]) -> None:
    if os.read(sys.stdin.fileno(), len(STOP)) != STOP:
        # The parent has crashed. Exit immediately, so that another process can take over the Raft replica.
        os._exit(1)
    stop()


async def _forward_incidents(network: AgentNetwork) -> None:
    async for incident in network.incidents():
        # Every node notices for itself that the Raft store is unavailable, so that incident is not forwarded.
        if incident.kind.startswith(FORWARDED) and incident.kind != zmesh.IncidentKind.STRONG_STORE_ABSENT:
            with contextlib.suppress(OSError):  # The parent may be shutting down.
                os.write(sys.stdout.fileno(), msgspec.json.encode(incident) + b"\n")
