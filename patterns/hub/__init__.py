"""Two-way messages between a hub and its named peers, with heartbeats (docs/patterns/hub.md).

The hub is a ROUTER socket, and has two kinds of peers. A bare DEALER exchanges the user's frames unchanged, and empty
messages as heartbeats. A ``HubPeer`` has a session instead, which adds flow control and outlasts a connection.

- ``handles``: the public classes.
- ``events``: what a hub reports to its user.
- ``session``: the wire format, flow control and confirmations.
- ``inbox``: the unread messages and events, among which the peers can take turns.
- ``two_way``: the base of both state machines.
- ``hub_machine``: the hub's state machine.
- ``peer_machine``: a peer's state machine.
"""

from zmesh.patterns.hub.events import PeerJoined, PeerLeft, PeerMessage, PeerSilent
from zmesh.patterns.hub.handles import AsyncHub, AsyncHubPeer, Hub, HubPeer

__all__ = ["AsyncHub", "AsyncHubPeer", "Hub", "HubPeer", "PeerJoined", "PeerLeft", "PeerMessage", "PeerSilent"]
