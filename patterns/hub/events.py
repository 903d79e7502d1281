"""The events that a hub reports to its user.

A hub is a ROUTER socket that exchanges messages with named peers. A peer is either a ``HubPeer``, which confirms what
it receives, or a *bare DEALER*: a plain ZeroMQ socket, which does not. ``Pulse`` holds the heartbeat settings.
"""

from __future__ import annotations

from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.patterns.machine.codec import Value
from zmesh.patterns.machine.generics import StaticGeneric


@exported_from("zmesh.patterns")
class PeerMessage(Struct, StaticGeneric[Value], frozen=True):
    """A message that a hub has received."""

    name: str
    """The sender's name."""
    body: Value
    """The list of frames or, with a codec, the value."""


@exported_from("zmesh.patterns")
class PeerJoined(Struct, frozen=True):
    """A peer has connected to the hub, or is back after ``PeerSilent``."""

    name: str
    """The peer's name."""


@exported_from("zmesh.patterns")
class PeerSilent(Struct, frozen=True):
    """A peer has not been heard for ``Pulse.silence_s``. It may have lost its power or its network."""

    name: str
    """The peer's name."""


@exported_from("zmesh.patterns")
class PeerLeft(Struct, frozen=True):
    """A peer has closed, lost its connection, or been replaced by a new peer with its name."""

    name: str
    """The peer's name."""
    unconfirmed: int = 0
    """How many of the last messages to it may be lost. For a bare DEALER, this omits those that ZeroMQ had queued."""


HubEvent = PeerMessage[Value] | PeerJoined | PeerSilent | PeerLeft
