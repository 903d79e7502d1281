"""What the parts of the control thread share."""

from __future__ import annotations

import random
from collections.abc import Callable

import zmq
from msgspec import Struct

from zmesh.base.config import MembershipSettings, Timings
from zmesh.base.incidents import IncidentLog
from zmesh.node.control.admission import AllowList
from zmesh.node.control.connections import (
    ControlLinks,
    Reactor,
)
from zmesh.node.control.dilated_clock import Lateness
from zmesh.security.crypto.certificates import Identity, Verifier
from zmesh.transport.interfaces import SharedPlaneState


class ControlContext(Struct, frozen=True, kw_only=True):
    """The identity, settings and services that the parts of the control thread work with.

    ``ControlLoop`` creates one context, and passes it to each part. The context holds no protocol state.
    """

    zmq_context: zmq.Context[zmq.Socket[bytes]]
    identity: Identity
    verifier: Verifier
    timings: Timings
    # These settings are derived from ``timings``.
    settings: MembershipSettings
    random: random.Random
    # A monotonic clock in seconds, which runs slower under overload. See ``DilatedClock``.
    clock: Callable[[], float]
    # Defers tests of paths while this thread's timers are late, because working paths would look broken.
    lateness: Lateness
    # The thread's event loop, which calls back when a socket is ready.
    reactor: Reactor
    # The outgoing control connections, one per peer.
    links: ControlLinks
    # The admitted nodes and their keys. Only they may connect.
    allowed: AllowList
    incidents: IncidentLog
    # The data plane also uses this object, from its own thread.
    plane_state: SharedPlaneState
