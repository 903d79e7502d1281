"""``PeerRoutes``: chooses the address, called the *route*, at which the control thread reaches each other node.

An outgoing frame passes through ``PeerRoutes.send``, where it may wait for a route, and then through
``ControlLinks.send``, where it may wait for the connection. Each frame has a *kind*, such as "Heartbeat". Only the
newest frame of each kind waits, because it makes the earlier ones obsolete.

In a *handshake*, two nodes exchange their certificates. A node's *incarnation* increases with every restart.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from zmesh.base.bounded import BoundedCache
from zmesh.base.records import Contact
from zmesh.node.control.admission import AllowList
from zmesh.node.control.connections import ControlLinks
from zmesh.registry.discovery.addresses import is_numeric
from zmesh.transport.interfaces import DIRECT, ControlAddress, NetworkPath

CONTROL_PORT_OFFSET: Final = 1  # A node's control port follows its introduction port, at which handshakes take place.
IDLE_S: Final = 30.0  # A connection is closed after it has been idle for this long.
MAX_WAITING: Final = 64  # At most this many frames wait for one node.
MAX_WAITING_NODES: Final = 256  # At most this many nodes have waiting frames.
MAX_MACHINES: Final = 1024  # The address that answered is remembered for this many machines.


class _Handshake(Struct, frozen=True):
    """A handshake that was requested for ``contact`` at the time ``since``."""

    contact: Contact
    since: float


class PeerRoutes:
    """Finds the addresses of nodes, and sends to them. For the control thread only.

    A node's ``Contact`` lists its hosts and its port, but does not say which host is reachable from here. A *route* is
    the one address that this node uses for it. Frames wait until a route is found, in one of three ways:

    - If a member has only one address, that address is the route.
    - If another node of the same machine has the same addresses and has answered at one of them, this class *guesses*
      that address. A handshake follows only if no connection can be made there.
    - Otherwise a handshake tries all the addresses at once.

    In a small mesh (by default, up to 32 members), all routes are found at once, so that no message has to wait.
    In a larger (*wide*) mesh, each node would need a handshake with every other. So there, a route is found only when
    there is a message to send.

    Two processes may claim the same name, for example just after a restart. The one that is not the member is a
    *rival*, and gets a route of its own. So the tables here are indexed by a *key* instead of the name (``key_of``).
    """

    def __init__(
        self,
        links: ControlLinks,
        allowed: AllowList,
        clock: Callable[[], float],
        retry_s: float,
        introduce: Callable[[Contact], None],
        incarnation_of: Callable[[str], int | None],
    ) -> None:
        """Start without routes.

        ``introduce`` starts a handshake with a node. It is called for the same contact at most once in ``retry_s``.
        ``incarnation_of`` returns the incarnation of the member with that name, or None if there is none.
        """
        self._links = links
        self.allowed = allowed
        self._clock = clock
        self._retry_s = retry_s
        self._introduce = introduce
        self._incarnation_of = incarnation_of

        # This maps each node to the contact for which its route was found.
        self._routed_contacts: dict[str, Contact] = {}
        # These nodes know this node from a handshake, so they accept its connections even if they are not members.
        self._introduced_to: set[str] = set()
        self._last_handshakes: dict[str, _Handshake] = {}
        # These frames wait for a route, by node and then by kind.
        self._waiting_frames: dict[str, dict[str, bytes]] = {}
        # The time of the last frame to each node shows which connections are idle.
        self._sent_at: dict[str, float] = {}
        # This maps a machine and its hosts to the address at which one of its nodes answered last.
        self._working_hosts: BoundedCache[tuple[str, tuple[str, ...]], str] = BoundedCache(MAX_MACHINES)
        self._guessed: dict[str, Contact] = {}  # The routes to these nodes are guesses.
        self._rival_keys: set[str] = set()
        # Each route has a ``NetworkPath``, which says how to connect: directly or through a relay. Two of its fields
        # describe this node's own network (see ``reconnect``). They are kept here, and copied into every route.
        self._path_template = DIRECT

    # -- sending -------------------------------------------------------------------------------------------------------

    def send(self, to: Contact, kind: str, frame: bytes, *, is_member: bool) -> None:
        """Send a frame, or let it wait for a route. It replaces a waiting frame of the same kind."""
        self.find(to, is_member=is_member)
        key = self.key_of(to)
        is_rival = key != to.node_id
        # A node refuses connections from strangers, so wait for a handshake unless it knows this node.
        knows_this_node = (is_member and not is_rival) or key in self._introduced_to
        if self._links.route_of(key) is not None and knows_this_node:
            self._sent_at[key] = self._clock()
            self._links.send(key, kind, frame)
        elif key in self._waiting_frames or len(self._waiting_frames) < MAX_WAITING_NODES:
            waiting = self._waiting_frames.setdefault(key, {})
            if kind in waiting or len(waiting) < MAX_WAITING:
                waiting[kind] = frame

    def key_of(self, contact: Contact) -> str:
        """Return the key under which a node's route is stored.

        The key is normally the node's name. A *rival* has the name of a member but a different incarnation, and gets
        the key "NAME#INCARNATION". If the two shared a route, a process with a copy of the member's keys could receive
        the question whether the member is alive.
        """
        incarnation = self._incarnation_of(contact.node_id)
        if incarnation is None or incarnation == contact.incarnation:
            return contact.node_id
        return f"{contact.node_id}#{contact.incarnation}"

    # -- finding a route -----------------------------------------------------------------------------------------------

    def find(self, to: Contact, *, is_member: bool) -> None:
        """Find a route to this contact, unless there is one or a search is running."""
        key = self.key_of(to)
        found = self._routed_contacts.get(key)
        if found is not None and (found == to or found.incarnation > to.incarnation):
            return

        # Try the three ways in order. A rival always needs a handshake, because no node is admitted under its key.
        admitted = self.allowed.by_name(key)
        if is_member and admitted is not None and _has_one_address(to):
            self._set_route(
                to, ControlAddress(to.hosts[0], to.introduction_port + CONTROL_PORT_OFFSET, admitted.curve_public)
            )
            return
        has_guessed = is_member and self._try_guessed_route(to)
        if not has_guessed:
            self._request_handshake(to)

    def find_if_cheap(self, to: Contact, *, is_used: bool = True) -> None:
        """Update the route to a member of a wide mesh, avoiding handshakes where possible.

        ``is_used`` says whether this node exchanges messages with the member.
        """
        previous = self._routed_contacts.get(to.node_id, to)
        if _has_one_address(to):
            self.find(to, is_member=True)
        elif not is_used and _has_one_address(previous):
            # The old route cost nothing, so every node has one. The new route needs a handshake, for example because
            # the member has taken a relay. That handshake can wait until there is a message to send.
            self.forget(to.node_id)
        elif self._links.route_of(to.node_id) is not None:
            self.find(to, is_member=True)

    def try_relay(self, to: Contact, host: str, port: int, path: NetworkPath) -> None:
        """Use a relay for a node without a direct route. The handshake that is running may correct that."""
        before = self._links.route_of(to.node_id)
        admitted = self.allowed.by_name(to.node_id)
        is_direct = before is not None and not before.path.relay
        if not is_direct and admitted is not None and self._routed_contacts.get(to.node_id) != to:
            self._set_route(to, ControlAddress(host, port + CONTROL_PORT_OFFSET, admitted.curve_public, path))

    def _try_guessed_route(self, to: Contact) -> bool:
        """Route to a node at the address where another node of its machine answered. Returns whether that was done."""
        host = self._working_hosts.get((to.machine, to.hosts)) if to.has_only_hosts else None
        admitted = self.allowed.by_name(self.key_of(to))
        last = self._last_handshakes.get(to.node_id)
        was_handshake_requested = last is not None and last.contact == to
        if host is None or admitted is None or was_handshake_requested:
            return False
        self._guessed[to.node_id] = to
        self._set_route(to, ControlAddress(host, to.introduction_port + CONTROL_PORT_OFFSET, admitted.curve_public))
        return True

    def _request_handshake(self, contact: Contact) -> None:
        """Start a handshake, unless one was just requested for this contact or for a later incarnation."""
        key = self.key_of(contact)
        if key != contact.node_id:
            self._rival_keys.add(key)
        last = self._last_handshakes.get(key)
        now = self._clock()
        if last is not None and now - last.since < self._retry_s:
            has_restarted = last.contact.incarnation > contact.incarnation
            if has_restarted or last.contact == contact:
                return
        self._last_handshakes[key] = _Handshake(contact, now)
        self._introduce(contact)

    def _set_route(self, contact: Contact, route: ControlAddress) -> None:
        """Use this route for the node, and send the frames that have waited for it."""
        key = self.key_of(contact)
        if key != contact.node_id:
            self._rival_keys.add(key)
        route = self._apply_path_template(route)
        self._routed_contacts[key] = contact
        if self._links.route_of(key) != route:
            self._links.set_route(key, route)
        for kind, frame in self._waiting_frames.pop(key, {}).items():
            self._sent_at[key] = self._clock()
            self._links.send(key, kind, frame)

    def _apply_path_template(self, route: ControlAddress) -> ControlAddress:
        """Return the route with this node's present network details, keeping the route's relay and proxy."""
        if self._path_template is DIRECT:
            return route
        return replace(route, path=replace(self._path_template, relay=route.path.relay, proxy=route.path.proxy))

    # -- the outcomes of handshakes ------------------------------------------------------------------------------------

    def handshake_succeeded(self, contact: Contact, route: ControlAddress) -> None:
        """Record the route that a handshake has found.

        A direct route is preferred to a relayed one. Between routes of the same kind, a working connection is kept.
        """
        key = self.key_of(contact)
        self._introduced_to.add(key)
        self._guessed.pop(key, None)
        self._remember_working_host(contact, route.host)

        is_same_contact = self._routed_contacts.get(key) == contact
        kept = self._route_to_keep(key, route) if is_same_contact else None
        if kept is not None and kept.curve_public == route.curve_public:
            self._set_route(contact, kept)
        else:
            self._set_route(contact, route)

    def _remember_working_host(self, contact: Contact, host: str) -> None:
        """Remember where a node has answered, as the guess for the other nodes of its machine."""
        if contact.machine and contact.has_only_hosts:
            self._working_hosts.put((contact.machine, contact.hosts), host)

    def _route_to_keep(self, key: str, new: ControlAddress) -> ControlAddress | None:
        """The present route, if it should stay in use instead of the new one."""
        known = self._links.route_of(key)
        if known is not None and bool(known.path.relay) != bool(new.path.relay):
            # Exactly one of the two routes is direct, and that one wins.
            return known if new.path.relay else None
        return self._links.connected_route(key)

    def handshake_received(self, contact: Contact, *, is_in_burst: bool = False) -> None:
        """Handle an incoming handshake. The peer now knows this node, so a guessed route saves a second handshake.

        ``is_in_burst`` means that many nodes are joining at once. A sole address is then assumed to work.
        """
        if is_in_burst and _has_one_address(contact) and len(self._working_hosts) < MAX_MACHINES:
            self._working_hosts.setdefault((contact.machine, contact.hosts), contact.hosts[0])
        if self._routed_contacts.get(contact.node_id) == contact:
            return
        has_guessed = self._try_guessed_route(contact)
        if has_guessed:
            self._introduced_to.add(contact.node_id)

    def handshake_failed(self, node_id: str) -> Contact | None:
        """Drop the frames for a node that answered at no address: they would be outdated later.

        Returns the contact that was tried. The node may have restarted at other ports by now.
        """
        for key in [key for key in self._waiting_frames if key == node_id or _is_rival_key(key, node_id)]:
            del self._waiting_frames[key]
        handshake = self._last_handshakes.get(node_id)
        return None if handshake is None else handshake.contact

    # -- broken connections --------------------------------------------------------------------------------------------

    def connection_failed(self, node_id: str) -> None:
        """Handle a connection that broke or cannot be established: a guess may have been wrong."""
        contact = self._guessed.pop(node_id, None)
        if contact is not None:
            self.find_again(contact)

    def find_again(self, contact: Contact) -> None:
        """Search for another route, because the connection broke or cannot be established.

        The old route stays in use meanwhile.
        """
        self._routed_contacts.pop(contact.node_id, None)
        if self._links.route_of(contact.node_id) is not None:
            self._request_handshake(contact)

    def reconnect(self, *, is_hidden: bool) -> list[str]:
        """Replace all connections, because this node's network has changed. Returns the nodes that have a route.

        A new ``epoch`` makes each route differ from its old value, which forces a new connection. ``is_hidden`` means
        that this node depends on relays.
        """
        self._path_template = replace(DIRECT, epoch=self._path_template.epoch + 1, is_hidden=is_hidden)
        self._last_handshakes.clear()
        self._working_hosts.clear()
        routes = self._links.routes()
        for key, route in routes:
            self._links.set_route(key, self._apply_path_template(route))
        return [key for key, _ in routes]

    # -- cleaning up ---------------------------------------------------------------------------------------------------

    def node_ended(self, node_id: str) -> None:
        """Handle the end of a node. Before we send to it again, we must introduce ourselves again."""
        self.forget_rivals(node_id)
        self._links.close(node_id)
        self._introduced_to.discard(node_id)
        for known in (self._routed_contacts, self._guessed, self._sent_at, self._waiting_frames):
            known.pop(node_id, None)

    def forget(self, node_id: str) -> None:
        """Forget everything about the node."""
        self.node_ended(node_id)
        self._links.forget(node_id)
        self._last_handshakes.pop(node_id, None)

    def forget_rivals(self, node_id: str) -> None:
        """Forget the rivals for this name, since it is now decided which node has it."""
        for key in [key for key in self._rival_keys if _is_rival_key(key, node_id)]:
            self._rival_keys.discard(key)
            self.forget(key)

    def close_idle(self, timeout_scale: float = 1.0, is_needed: Callable[[str], bool] = lambda _: False) -> None:
        """Close the connections that were idle for ``IDLE_S * timeout_scale``, except where ``is_needed``."""
        before = self._clock() - IDLE_S * timeout_scale
        for key in [key for key, at in self._sent_at.items() if at < before]:
            if is_needed(key):
                self._sent_at[key] = self._clock()
            else:
                del self._sent_at[key]
                self._links.close(key)


def _is_rival_key(key: str, node_id: str) -> bool:
    """Whether a route's key has the form "NAME#INCARNATION", with this node's name. See ``PeerRoutes.key_of``."""
    name, _, _ = key.rpartition("#")
    return name == node_id


def _has_one_address(contact: Contact) -> bool:
    """Whether the contact itself gives the route: one host, which is an IP address and not a name."""
    return contact.has_only_hosts and len(contact.hosts) == 1 and is_numeric(contact.hosts[0])
