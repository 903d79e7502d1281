"""The timeouts of failure detection and membership, and their presets.

A node takes its timeouts from the preset that its configuration names, or from the user's own ``Timings``.
The membership protocol gets its timeouts from ``membership_settings``.
"""

from __future__ import annotations

import math
from typing import Literal

from msgspec import Struct, structs

from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError

PresetName = Literal["local", "lan", "wan", "patient"]


@exported_from("zmesh")
class Timings(Struct, frozen=True):
    """Custom timeouts for ``NetworkConfig.timings``, in seconds. The defaults are those of the preset ``lan``.

    In a mesh of more than 32 nodes, these minimums apply: 1 s for ``heartbeat_interval_s``, 1.7 s for
    ``suspect_after_s``, and 2.4 s for ``dead_after_s``. Custom timings use these minimums even with preset="wan".

    A frozen process gets more time if its port still accepts connections. It is declared dead after 8 s or
    ``dead_after_s``, whichever is longer.

    A ``heartbeat_interval_s`` above 1 s also scales all timeouts of the control plane: an interval of 3 s triples them.
    This helps when many nodes share few CPUs (docs/reference/networking.md).
    """

    heartbeat_interval_s: float = 0.25
    """The interval between heartbeats. Each heartbeat costs 100 bytes per peer."""
    suspect_after_s: float = 1.0
    """After this much silence, a node is asked for a heartbeat, and its port is probed with a TCP connection."""
    dead_after_s: float = 2.0
    """After this much silence, a node is declared dead, unless its port still accepts connections."""
    forget_after_s: float = 600.0
    """How long dead nodes stay listed as DISCONNECTED."""
    resume_window_s: float = 30.0
    """How long a silent peer's session is kept. After that, messages for the peer are reported as lost."""
    redial_interval_s: float = 2.0
    """The initial delay between connection attempts to an address that does not answer."""
    redial_interval_max_s: float = 30.0
    """The maximum of the exponential backoff between connection attempts."""
    least_wait_s: float = 0.0
    """A lower bound on the timeouts that zmesh uses when it waits for a peer or server.

    0 leaves those timeouts at their defaults, which are mostly 1 to 5 s.
    """


class HeartbeatTimings(Struct, frozen=True):
    """How often heartbeats are sent, and how long a node may stay silent."""

    interval_s: float
    # After this much silence, a node is asked for a heartbeat, and its port is probed with a TCP connection.
    suspect_after_s: float
    # After this much silence, the node is reported to the view leaders: the nodes that decide membership changes.
    accuse_after_s: float

    def __post_init__(self) -> None:
        if not 0 < self.interval_s < self.suspect_after_s < self.accuse_after_s:
            raise ConfigurationError(f"heartbeats need interval_s < suspect_after_s < accuse_after_s, not {self}")


def timeout_scale_of(timings: Timings) -> float:
    """The factor by which control-plane timeouts are scaled when the heartbeat interval exceeds 1 s."""
    return max(1.0, timings.heartbeat_interval_s)


def check_timings(timings: Timings) -> None:
    for name in timings.__struct_fields__:
        seconds = getattr(timings, name)
        if name == "least_wait_s" and seconds == 0:
            continue
        if not isinstance(seconds, int | float) or not 0 < seconds < math.inf:
            zero = "0 or " if name == "least_wait_s" else ""
            raise ConfigurationError(f"timings: {name} is {seconds!r}, but must be {zero}a positive number of seconds")
    if not timings.heartbeat_interval_s * 2 <= timings.suspect_after_s < timings.dead_after_s:
        raise ConfigurationError(
            "timings must satisfy 2 * heartbeat_interval_s <= suspect_after_s < dead_after_s, not "
            f"{timings.heartbeat_interval_s}, {timings.suspect_after_s}, {timings.dead_after_s}"
        )


def _heartbeats(timings: Timings) -> HeartbeatTimings:
    return HeartbeatTimings(timings.heartbeat_interval_s, timings.suspect_after_s, timings.dead_after_s)


class MembershipSettings(Struct, frozen=True):
    """The parameters of the membership protocol (docs/design/03-membership.md). All nodes should use the same values.

    ``membership_settings`` derives them from a node's ``Timings``. The defaults are those of the preset ``lan``.
    """

    # These timings apply in meshes of up to ``near_size`` members, where every node watches all others.
    near: HeartbeatTimings = _heartbeats(Timings())
    # These timings apply in larger meshes, where each node watches about eight others.
    wide: HeartbeatTimings = HeartbeatTimings(1.0, 1.7, 2.4)
    near_size: int = 32
    # In a large mesh, a member is removed only if this many of the nodes that monitor it agree. Two faulty nodes alone
    # therefore cannot remove a healthy member.
    quorum: int = 3
    # A member is removed only if this fraction of its monitors agree. Monitors that do not answer are not counted.
    agreement: float = 0.75
    # This timeout replaces ``accuse_after_s`` for a silent node whose port still accepts connections.
    frozen_after_s: float = 8.0
    # A machine has this long to answer a probe of its port.
    probe_wait_s: float = 0.6
    # The view leader is the node that decides membership changes. Before removing a silent node, it queries that node
    # and the node's monitors. It waits this long for their answers.
    ask_wait_s: float = 0.8
    # The view leader delays a removal for up to this long, so that it can decide on several suspects together.
    hold_s: float = 2.5
    # Removing a node that only loses some packets is not urgent. So the view leader waits this long, and then removes
    # all such nodes in one batch.
    lossy_hold_s: float = 5.0
    # Backup view leaders are ranked. Each waits this much longer than the one ahead of it before deciding a change.
    takeover_s: float = 1.0
    # Joins, leaves and updates are collected for this long, so that one membership change contains several of them.
    batch_s: float = 0.05
    # ``batch_s`` grows up to this limit while the membership of a large mesh changes rapidly.
    batch_max_s: float = 3.0
    # Nodes that join in a burst are admitted together. The burst ends when no node has arrived for this long.
    join_quiet_s: float = 0.5
    # Timeouts that have no field in this class are multiplied by this factor (see ``timeout_scale_of``).
    timeout_scale: float = 1.0
    # A node proposes a membership change again if the view leaders' decision is overdue by this long.
    proposal_retry_s: float = 2.0
    # A joining node repeats its hello message at this interval, and then with backoff, until a member admits it.
    hello_interval_s: float = 1.0
    # A node tries to reconnect to removed members at this interval. Large meshes use half the interval.
    reunion_interval_s: float = 4.0
    # In a large mesh, an unstable node waits at least this long to rejoin. A node is unstable if it was removed for
    # packet loss, or was removed several times.
    steady_s: float = 30.0
    forget_after_s: float = 600.0


class Preset(Struct, frozen=True):
    """The timeouts that a preset's name stands for."""

    timings: Timings = Timings()
    membership: MembershipSettings = MembershipSettings()


PRESETS: dict[str, Preset] = {
    "local": Preset(
        Timings(heartbeat_interval_s=0.1, suspect_after_s=0.5, dead_after_s=1.0, redial_interval_s=0.5),
        MembershipSettings(wide=HeartbeatTimings(0.5, 0.9, 1.3), frozen_after_s=6.0, probe_wait_s=0.3, ask_wait_s=0.4),
    ),
    "lan": Preset(),
    "wan": Preset(
        Timings(heartbeat_interval_s=1.0, suspect_after_s=4.0, dead_after_s=8.0, resume_window_s=120.0),
        MembershipSettings(
            wide=HeartbeatTimings(2.0, 4.5, 8.0),
            frozen_after_s=20.0,
            probe_wait_s=2.0,
            ask_wait_s=2.0,
            hold_s=6.0,
            lossy_hold_s=10.0,
            takeover_s=3.0,
            proposal_retry_s=5.0,
            reunion_interval_s=8.0,
        ),
    ),
    # This preset suits machines that stall, such as CI runners, overloaded hosts and processes in a debugger.
    "patient": Preset(
        Timings(suspect_after_s=20.0, dead_after_s=30.0, least_wait_s=30.0),
        MembershipSettings(wide=HeartbeatTimings(1.0, 20.0, 30.0), frozen_after_s=30.0),
    ),
}


def membership_settings(timings: Timings) -> MembershipSettings:
    """Return the membership protocol's settings for a node with these timings."""
    preset = next((preset for preset in PRESETS.values() if preset.timings == timings), None)
    settings = preset.membership if preset is not None else _adapted(PRESETS["lan"].membership, timings)
    return structs.replace(settings, near=_heartbeats(timings), forget_after_s=timings.forget_after_s)


# These fields of ``MembershipSettings`` are multiplied by the factor from ``timeout_scale_of``.
_SCALED_FIELDS = (
    "probe_wait_s",
    "ask_wait_s",
    "hold_s",
    "lossy_hold_s",
    "takeover_s",
    "batch_max_s",
    "join_quiet_s",
    "timeout_scale",
    "proposal_retry_s",
    "hello_interval_s",
    "reunion_interval_s",
)


def _adapted(settings: MembershipSettings, timings: Timings) -> MembershipSettings:
    """Return a copy of ``settings`` that is adjusted to the user's custom ``timings``.

    Each heartbeat timing for large meshes (``wide``) is raised to at least the user's value.
    """
    wide = HeartbeatTimings(
        interval_s=max(settings.wide.interval_s, timings.heartbeat_interval_s),
        suspect_after_s=max(settings.wide.suspect_after_s, timings.suspect_after_s),
        accuse_after_s=max(settings.wide.accuse_after_s, timings.dead_after_s),
    )
    scaled = {name: getattr(settings, name) * timeout_scale_of(timings) for name in _SCALED_FIELDS}
    return structs.replace(settings, wide=wide, **scaled)
