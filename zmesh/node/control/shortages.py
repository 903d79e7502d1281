"""``ShortageMonitor``: detects and reports that this node lacks file descriptors or CPU time."""

from __future__ import annotations

from typing import Final

from zmesh.base.incidents import IncidentKind, IncidentLog, Shortage
from zmesh.base.process.open_files import file_limit_advice, too_many_files, uses_share_of_files
from zmesh.base.system import file_limit
from zmesh.node.control.dilated_clock import OverloadReporter
from zmesh.transport.listener_guard import ListenerGuard
from zmesh.transport.port_block import BoundSockets

# A shortage begins when the process uses this share of its limit on open files.
FILES_LOW_SHARE: Final = 0.9
# It ends at a lower share, so that usage near the threshold causes only one incident.
FILES_RECOVERED_SHARE: Final = 0.8


class ShortageMonitor:
    """Reports the incidents ``no_more_files`` and ``overloaded``. Used on the control thread.

    A node without descriptors cannot answer ``zmesh doctor``, and its peers would blame a firewall. So the node puts
    its shortage into its membership record, which spreads over the connections that are open already. A
    ``ListenerGuard`` pauses the node's listening ports while no descriptor is free.
    """

    def __init__(self, incidents: IncidentLog, node_id: str, bound: BoundSockets, least_wait_s: float) -> None:
        self._incidents = incidents
        self._node_id = node_id
        self._overload = OverloadReporter(incidents, node_id, least_wait_s)
        # The guard needs the port of each listening descriptor. The node's ports are consecutive from ``base_port``.
        self._guard = ListenerGuard(
            lambda: {monitor.listener: port for port, monitor in enumerate(bound.monitors, bound.base_port)}
        )
        self._was_paused = False
        # The current shortages. Any thread may read this field.
        self.present = Shortage.NONE

    def check(self, now: float, slowdown: float) -> None:
        """Update ``present``. Call this periodically, with the real time.

        ``slowdown`` says how much the ``DilatedClock`` stretches the node's timeouts, because the CPUs are busy.
        """
        self._overload.check(now, slowdown)
        cpu = Shortage.CPU if self._overload.explains_lateness else Shortage.NONE
        self.present = self._check_files() | cpu
        # Other faults may have been blamed on a shortage. Report those that have outlasted it.
        self._incidents.diagnose_again()

    def announced(self, *, is_small_mesh: bool) -> Shortage:
        """Return the shortages that go into the node's record.

        A CPU shortage is included only if it lasts and the mesh is small. In a large mesh, spreading the changed record
        would worsen the overload.
        """
        if is_small_mesh and self._overload.is_lasting:
            return self.present
        return self.present & Shortage.FILES

    def close(self) -> None:
        self._guard.close()

    def _check_files(self) -> Shortage:
        """Begin or end the incident ``no_more_files``, and return whether descriptors are short."""
        self._guard.check()
        is_paused = self._guard.is_paused
        share = FILES_RECOVERED_SHARE if self.present & Shortage.FILES else FILES_LOW_SHARE
        is_low = is_paused or uses_share_of_files(share)
        # When the limit is reached, the earlier warning is ended too, so that the new state is reported.
        if not is_low or (is_paused and not self._was_paused):
            self._incidents.end(IncidentKind.NO_MORE_FILES, source=self._node_id)
        self._was_paused = is_paused
        if not is_low:
            return Shortage.NONE
        reason = (
            f"this node can neither accept nor open connections, because {too_many_files()}"
            if is_paused
            else f"this process has nearly reached its limit of {file_limit()} open files, at which it cannot "
            f"connect to other nodes: {file_limit_advice('close some, or raise it with `ulimit -n`')}"
        )
        self._incidents.begin(IncidentKind.NO_MORE_FILES, source=self._node_id, reason=reason)
        return Shortage.FILES
