"""A deterministic simulator of thousands of machines on an unreliable network.

Distributed bugs depend on timing, so real tests find them rarely, and cannot repeat them. Here time, the network, disks
and randomness are simulated in one thread. A seed determines a whole run, so a failure can be replayed and shrunk.
Every protocol core of zmesh is tested in it, and so are whole nodes. docs/guides/testing.md shows how to test your own
programs, and docs/design/02-simulator.md has the design.

- ``world``: the event queue, hosts, processes and the network.
- ``connections``: TCP connections on that network.
- ``conditions``: delays, link rules, disks, clocks, random streams and the trace.
- ``scenario``: a run as plain data, drawn from a seed; the kinds of faults.
- ``trials``: many runs on all cores; replay, shrinking and reports.
- ``loop``: an asyncio event loop in simulated time.
- ``simulation``: runs asyncio programs on simulated hosts.
- ``blocking_loops``: a process whose handlers block its event loop, for zmesh's own tests.
- ``environment/``: the simulated ``Environment`` of an ``AgentNetwork``, which replaces sockets, keys and discovery.
- ``storage/``: the stores and journals of simulated nodes.
- ``authority``: the certificate authority of a simulated mesh.
- ``histories/``: checkers for linearizability, causal consistency and isolation.
- ``inspection``: a snapshot of the inside of a node, simulated or real.
- ``fake_context``: a ``Context`` for unit tests of functions.
- ``local_mesh``: a real mesh of one node, for tests of applications.
- ``restarts``: middleware that restarts a job after every step.
- ``plugin``: the pytest plugin.
- ``__main__``: ``python -m zmesh.testing``.
"""

from typing import TYPE_CHECKING

from zmesh.base.lazy import load
from zmesh.testing.conditions import (
    EVERYONE,
    LAN,
    Clock,
    Conditions,
    Delay,
    Disk,
    DiskConditions,
    DiskFile,
    Rule,
    between,
)
from zmesh.testing.inspection import (
    GroupsSnapshot,
    MailboxSnapshot,
    NodeSnapshot,
    QueueSnapshot,
    StateSnapshot,
    inspect_node,
)
from zmesh.testing.local_mesh import LocalMesh
from zmesh.testing.restarts import restart_after_every_step
from zmesh.testing.scenario import (
    LASTING_FAULTS,
    Begin,
    Draw,
    Fault,
    Outcome,
    Scenario,
    Settings,
    Subject,
    draw_scenario,
    names_of,
    run_trial,
)
from zmesh.testing.simulation import CoroutineProcess, Place, Simulation, direct, program
from zmesh.testing.trials import Shrunk, assert_holds, shrink
from zmesh.testing.world import (
    Checker,
    Host,
    LivenessFailure,
    Process,
    SafetyViolation,
    SimulationFailure,
    World,
    WorldStatistics,
)

if TYPE_CHECKING:
    from zmesh.testing.fake_context import FakeContext
else:

    def __getattr__(name: str) -> object:
        if name != "FakeContext":
            raise AttributeError(f"module 'zmesh.testing' has no attribute {name!r}")
        return load("zmesh.testing.fake_context").FakeContext


__all__ = [
    "EVERYONE",
    "LAN",
    "LASTING_FAULTS",
    "Begin",
    "Checker",
    "Clock",
    "Conditions",
    "CoroutineProcess",
    "Delay",
    "Disk",
    "DiskConditions",
    "DiskFile",
    "Draw",
    "FakeContext",
    "Fault",
    "GroupsSnapshot",
    "Host",
    "LivenessFailure",
    "LocalMesh",
    "MailboxSnapshot",
    "NodeSnapshot",
    "Outcome",
    "Place",
    "Process",
    "QueueSnapshot",
    "Rule",
    "SafetyViolation",
    "Scenario",
    "Settings",
    "Shrunk",
    "Simulation",
    "SimulationFailure",
    "StateSnapshot",
    "Subject",
    "World",
    "WorldStatistics",
    "assert_holds",
    "between",
    "direct",
    "draw_scenario",
    "inspect_node",
    "names_of",
    "program",
    "restart_after_every_step",
    "run_trial",
    "shrink",
]
