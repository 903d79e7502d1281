"""The state machine of a Clone client, which keeps a replica of the map and sends changes.

In the protocol, ICANHAZ requests a snapshot, KTHXBAI ends it, and HUGZ is a heartbeat (see ``messages.py``).
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from random import Random
from typing import Final, NamedTuple

from zmesh.base.backoff import Backoff
from zmesh.base.public import exported_from
from zmesh.errors import RequestTimeout, UsageError
from zmesh.patterns.clone.messages import (
    HUGZ,
    ICANHAZ,
    KTHXBAI,
    PRIVATE,
    WITH_PROPERTIES,
    Update,
    change_socket,
    decode_lifetime,
    decode_update,
    encode_update,
    snapshot_socket,
    update_socket,
)
from zmesh.patterns.machine.codec import Value
from zmesh.patterns.machine.generics import StaticGeneric
from zmesh.patterns.machine.protocol import (
    BACKLOG_BYTES,
    DeliverItem,
    Effect,
    Frames,
    Interruption,
    PatternMachine,
    Progress,
    ReopenSocket,
    ReportError,
    SendMessage,
    StateTable,
)
from zmesh.patterns.machine.settings import Pulse, setting

TIMEOUT_S: Final = 10.0  # By default, a call waits this long for the server.
REFRESH_S: Final = 600.0  # By default, a client loads a new snapshot at this interval.


@exported_from("zmesh.patterns")
class Changed(NamedTuple, StaticGeneric[Value]):
    """A key that has changed, and its current value."""

    key: bytes
    """The key that was set or deleted."""
    value: Value | None
    """The current value (bytes, unless the client has a codec), or None if the key was deleted."""


class CloneClientState(enum.Enum):
    LOADING = "loading"  # The client is loading a snapshot.
    FOLLOWING = "following"  # The client is applying live updates.


class CloneClientEvent(enum.Enum):
    # Each value labels an arrow of the state diagram in the documentation, as "cause" or "cause / action".
    LOADED = "KTHXBAI / use the snapshot"
    SILENT = "silent / ask the next server"
    STALE = "reconnect, gap or refresh / request a snapshot"


STATES: Final = StateTable(
    CloneClientState.LOADING,
    [
        (CloneClientState.LOADING, CloneClientEvent.LOADED, CloneClientState.FOLLOWING),
        (CloneClientState.LOADING, CloneClientEvent.SILENT, CloneClientState.LOADING),
        (CloneClientState.LOADING, CloneClientEvent.STALE, CloneClientState.LOADING),
        (CloneClientState.FOLLOWING, CloneClientEvent.SILENT, CloneClientState.LOADING),
        (CloneClientState.FOLLOWING, CloneClientEvent.STALE, CloneClientState.LOADING),
    ],
)


# The confirmation of a client's change may be queued behind large updates. While such updates are arriving, the client
# postpones the change's timeout, for at most this long.
MAX_CHANGE_DELAY_S: Final = 120.0


class _OpenChange:
    """A change that this client has sent, and that the server has not published yet."""

    __slots__ = ("began_at", "call_id", "give_up_at", "resend_at", "tries", "update")

    def __init__(self, call_id: int, update: Update, began_at: float, give_up_at: float) -> None:
        self.tries = 0
        self.resend_at = 0.0
        self.call_id = call_id
        self.update = update
        self.began_at = began_at
        self.give_up_at = give_up_at


class _CloneCalls:
    """The user's calls that wait for the server: for the first snapshot, or for the confirmation of a change.

    A call stays here until it succeeds, times out or is cancelled.
    """

    def __init__(self, timeout_s: float, pulse: Pulse, random: Random) -> None:
        self.timeout_s = timeout_s
        self._pulse = pulse
        self._random = random
        self.snapshot_deadlines: dict[int, float] = {}  # The keys are call ids.
        self.changes: dict[bytes, _OpenChange] = {}  # The keys are the updates' UUIDs.
        # All changes share this timer, which fires once per heartbeat interval while there are any.
        self.check_changes_at = math.inf

    def send(self, now: float, change: _OpenChange, server: int) -> SendMessage:
        """Send a change, and schedule its retry with exponential backoff to spare a busy server."""
        change.tries += 1
        pause_s = Backoff(self._pulse.heartbeat_s, self._pulse.silence_s).pause_s(change.tries, self._random)
        change.resend_at = now + pause_s
        return SendMessage(change_socket(server), encode_update(change.update))

    def resend_due(self, now: float, server: int) -> list[Effect[bool]]:
        self.check_changes_at = now + self._pulse.heartbeat_s if self.changes else math.inf
        return [self.send(now, change, server) for change in self.changes.values() if now >= change.resend_at]

    def finish_snapshot_waits(self) -> list[Effect[bool]]:
        call_ids = self.snapshot_deadlines
        self.snapshot_deadlines = {}
        return [DeliverItem(True, call_id) for call_id in call_ids]

    def cancel(self, call_id: int) -> None:
        self.snapshot_deadlines.pop(call_id, None)
        self.changes = {uuid: change for uuid, change in self.changes.items() if change.call_id != call_id}

    def postpone_timeouts(self, now: float, progress: Progress) -> None:
        self.snapshot_deadlines = dict.fromkeys(self.snapshot_deadlines, now + self.timeout_s)
        for change in self.changes.values():
            # Incoming traffic postpones a change's timeout only for a limited time. Otherwise, if the server has
            # dropped the change, a steady stream of other clients' updates would keep the call waiting forever.
            if progress.sent_bytes or now < change.began_at + MAX_CHANGE_DELAY_S:
                change.resend_at = now + self._pulse.heartbeat_s
                change.give_up_at = now + self.timeout_s

    def fail_forgotten(self, call_ids: Sequence[int]) -> list[Effect[bool]]:
        """Fail those of the calls that have ended here, although an interruption has lost their result."""
        open_ids = {*self.snapshot_deadlines, *(change.call_id for change in self.changes.values())}
        reason = "an exception in another thread has lost the server's reply, so the call may or may not have succeeded"
        return [ReportError(RequestTimeout(reason), call_id) for call_id in call_ids if call_id not in open_ids]

    def fail_overdue(self, now: float) -> list[Effect[bool]]:
        late = [change for change in self.changes.values() if now >= change.give_up_at]
        for change in late:
            del self.changes[change.update.uuid]
        call_ids = [call_id for call_id, until in self.snapshot_deadlines.items() if now >= until]
        for call_id in call_ids:
            del self.snapshot_deadlines[call_id]
        unconfirmed = RequestTimeout(
            f"the server did not confirm the update within {self.timeout_s} s, so it may or may not have been applied"
        )
        no_snapshot = RequestTimeout(
            f"no server sent a state snapshot within {self.timeout_s} s: check that a server is running"
        )
        return [
            *(ReportError(unconfirmed, change.call_id) for change in late),
            *(ReportError(no_snapshot, call_id) for call_id in call_ids),
        ]


class CloneClientMachine(PatternMachine[bool]):
    """The state machine of a Clone client. It keeps a replica of the server's map in ``values``.

    There are three sockets per server: one loads snapshots, one receives the numbered *updates* that the server
    publishes, and one sends this client's *changes*. A change enters the replica only when the server sends it back.

    Updates that arrive during a snapshot are applied to the old replica, and also put aside. For example, updates 7 and
    8 arrive, and then the snapshot ends with number 7. The client installs the snapshot together with update 8.

    The client loads a new snapshot after a reconnect, after a gap in the updates, and every ``refresh_s``. It wakes the
    user's code with ``DeliverItem(True)`` when a call completes, or when ``changed`` gets its first key.

    ``servers`` is the number of servers, of which the client follows one at a time. ``identity`` is 16 random bytes
    that name the client's private topic. In a pair of servers, the passive one follows the active one with this same
    machine. It sets ``is_standby`` to also replicate the keys' expiry times.
    """

    def __init__(
        self,
        servers: int,
        identity: bytes,
        subtree: bytes = b"",
        *,
        random: Random,
        pulse: Pulse | None = None,
        timeout_s: float = TIMEOUT_S,
        refresh_s: float = REFRESH_S,
        is_standby: bool = False,
    ) -> None:
        self.state = STATES.first
        self.values: dict[bytes, bytes] = {}
        # This is filled only if ``is_standby`` is set.
        self.expires_at: dict[bytes, float] = {}
        # This is an ordered set of the changed keys that have not been reported to the user yet.
        self.changed: dict[bytes, None] = {}
        self.number = 0  # This is the sequence number of the last update.
        self.is_complete = False  # True once a full snapshot has been loaded.
        self.refused = 0
        self._server_count = servers
        self._server = 0
        self._subtree = subtree
        self._private_topic = PRIVATE + identity
        self._pulse = setting("pulse", pulse, Pulse())
        self._refresh_s = refresh_s
        self._is_standby = is_standby
        self._snapshot: dict[bytes, Update] = {}
        self._early_updates: list[Update] = []  # These updates arrived while the snapshot was loading.
        self._load_began_at = 0.0
        self._may_lack_updates = False  # True from a loss of updates until the snapshot that repairs it.
        self._is_snapshot_outdated = False  # True if updates were lost after the arriving snapshot was taken.
        self._is_server_alive = False  # False from a silence until a server is heard again.
        self._other_heard_at = -math.inf  # The server that this client does not follow last published at this time.

        # ``handle_timeout`` acts on these deadlines.
        self._repeat_request_at = 0.0  # Repeat an unanswered snapshot request.
        self._silent_at = 0.0  # Give up on a silent server.
        self._refresh_at = 0.0  # Load a fresh snapshot.

        self._calls = _CloneCalls(timeout_s, self._pulse, random)

    def start(self, now: float) -> list[Effect[bool]]:
        """Mark the replica as incomplete, and request a snapshot."""
        self.state = STATES.first
        self.is_complete = False
        return self._load(now)

    def is_up_to_date(self) -> bool:
        """Whether waiting would gain nothing: no update is known to be missing, or no server could supply it."""
        return not (self._may_lack_updates and self._is_server_alive)

    def wait_until_complete(self, now: float, call_id: int) -> list[Effect[bool]]:
        if self.is_complete:
            return [DeliverItem(True, call_id)]
        self._calls.snapshot_deadlines[call_id] = now + self._calls.timeout_s
        return []

    def change(self, now: float, call_id: int, update: Update) -> list[Effect[bool]]:
        """Send a change to the server. The call completes when the server publishes an update with the same UUID."""
        self._check_key(update.key)
        change = self._calls.changes[update.uuid] = _OpenChange(call_id, update, now, now + self._calls.timeout_s)
        self._calls.check_changes_at = min(self._calls.check_changes_at, now + self._pulse.heartbeat_s)
        return [self._calls.send(now, change, self._server)]

    def cancel(self, now: float, call_id: int) -> list[Effect[bool]]:
        """Forget a cancelled call. The server may still apply its change."""
        self._calls.cancel(call_id)
        return []

    def has_unread(self) -> bool:
        return bool(self.changed)

    def take_changed(self) -> Changed:
        key = next(iter(self.changed))
        del self.changed[key]
        return Changed(key, self.values.get(key))

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[bool]]:
        if socket == change_socket(self._server):
            # The server has just subscribed to this client's changes, so resend the unconfirmed ones.
            return [self._calls.send(now, change, self._server) for change in self._calls.changes.values()]
        update = decode_update(frames)
        if update is None:
            # The other server of a pair subscribes to this client's changes too, which is no error.
            if socket not in map(change_socket, range(self._server_count)):
                self.refused += 1
            return []
        if socket == snapshot_socket(self._server):
            self._is_server_alive = True
            return self._receive_snapshot(now, update)
        if socket == update_socket(self._server):
            self._is_server_alive = True
            return self._receive_update(now, update)
        return self._hear_other_server(now) if socket in map(update_socket, range(self._server_count)) else []

    def progress(self, now: float, progress: Progress) -> None:
        """Postpone timeouts and retries while a large message is in transit. A retry would only queue behind it."""
        server = self._server
        if progress.socket not in (snapshot_socket(server), update_socket(server), change_socket(server)):
            return
        # If the server has restarted, an outdated snapshot never ends. Updates in transit must not hide that.
        if not self._is_snapshot_outdated or progress.socket == snapshot_socket(server):
            self._silent_at = now + self._pulse.silence_s
        self._repeat_request_at = max(self._repeat_request_at, now + self._pulse.heartbeat_s)
        self._calls.postpone_timeouts(now, progress)

    def backlog_bytes(self, socket: str) -> float:
        """Return a socket's buffer limit. Snapshots are unlimited, since the client stores the whole map anyway."""
        return math.inf if socket in map(snapshot_socket, range(self._server_count)) else BACKLOG_BYTES

    def overflowed(self, now: float, socket: str) -> list[Effect[bool]]:
        """Load a new snapshot, because the receive buffer has overflowed and updates were dropped.

        Sequence numbers do not always reveal the loss: a client that replicates only a subtree sees gaps all the time.
        """
        return self._repair(now) if socket == update_socket(self._server) else []

    def interrupted(self, now: float, damage: Interruption) -> list[Effect[bool]]:
        """Load a new snapshot, because an update may have been lost, or applied in part."""
        return [*self._reload(now), *self._calls.fail_forgotten(damage.waiting_call_ids)]

    def handle_timeout(self, now: float) -> list[Effect[bool]]:
        effects = self._calls.fail_overdue(now)
        if now >= self._calls.check_changes_at:
            effects += self._calls.resend_due(now, self._server)
        if now >= self._silent_at:
            effects += self._fail_over(now)
        elif self.state is CloneClientState.FOLLOWING and now >= self._refresh_at:
            effects += self._reload(now)
        elif self.state is CloneClientState.LOADING and now >= self._repeat_request_at:
            effects += self._repeat_request(now)
        return effects

    def next_deadline(self) -> float:
        load_at = self._refresh_at if self.state is CloneClientState.FOLLOWING else self._repeat_request_at
        return min(self._silent_at, self._calls.check_changes_at, load_at, *self._calls.snapshot_deadlines.values())

    def _check_key(self, key: bytes) -> None:
        if not isinstance(key, bytes):
            raise UsageError(f"a key must be bytes, not {type(key).__name__}: encode it first")
        if not key or key in (HUGZ, KTHXBAI) or key[:1] == PRIVATE:
            raise UsageError(f"{key!r} cannot be a key: it is reserved by the protocol")
        if not key.startswith(self._subtree):
            raise UsageError(f"{key!r} is outside this client's subtree {self._subtree!r}")

    # -- the snapshot --------------------------------------------------------------------------------------------------

    def _load(self, now: float) -> list[Effect[bool]]:
        self._snapshot = {}
        self._early_updates = []
        self._is_snapshot_outdated = False
        self._load_began_at = now
        self._silent_at = now + self._pulse.silence_s
        self._repeat_request_at = now + self._pulse.heartbeat_s
        return [self._snapshot_request()]

    def _snapshot_request(self) -> SendMessage:
        properties = [WITH_PROPERTIES] if self._is_standby else []
        return SendMessage(snapshot_socket(self._server), [ICANHAZ, self._subtree, *properties])

    def _repeat_request(self, now: float) -> list[Effect[bool]]:
        """Ask again until the snapshot begins to arrive, because a passive server takes over only when it is asked."""
        if self._snapshot:
            self._repeat_request_at = math.inf
            return []
        self._repeat_request_at = now + self._pulse.heartbeat_s
        return [self._snapshot_request()]

    def _fail_over(self, now: float) -> list[Effect[bool]]:
        """Leave a silent server, and load a snapshot from the next. With only one server, that is the same one."""
        self._change_state(CloneClientEvent.SILENT)
        self._may_lack_updates = True
        self._is_server_alive = now < self._other_heard_at + self._pulse.silence_s
        self._other_heard_at = -math.inf
        silent = self._server
        self._server = (silent + 1) % self._server_count
        return [ReopenSocket(update_socket(silent)), ReopenSocket(snapshot_socket(silent)), *self._load(now)]

    def _hear_other_server(self, now: float) -> list[Effect[bool]]:
        """Find out whether the current server still answers, when another one begins to publish.

        After a pause, the client may read old heartbeats of a server that has failed since, which hide its silence.
        """
        was_publishing = now < self._other_heard_at + self._pulse.silence_s
        self._other_heard_at = now
        if was_publishing:
            return []
        self._may_lack_updates = True
        self._is_server_alive = True
        if self.state is CloneClientState.LOADING:
            return []
        # The request must not restart the wait for a server that has already been silent for a while.
        silent_at = max(self._silent_at, now + self._pulse.heartbeat_s)
        effects = self._reload(now)
        self._silent_at = silent_at
        return effects

    def _repair(self, now: float) -> list[Effect[bool]]:
        """Load a new snapshot, because updates were lost.

        A snapshot that has been arriving for a while is finished first. On a link that is too slow for the updates, the
        server disconnects the client again and again, and no snapshot would ever be completed otherwise.
        """
        self._may_lack_updates = True
        if self._snapshot and now >= self._load_began_at + self._pulse.heartbeat_s:
            self._is_snapshot_outdated = True
            return []
        return self._reload(now)

    def _reload(self, now: float) -> list[Effect[bool]]:
        """Reconnect, and request a new snapshot. Reconnecting discards any earlier snapshot that is still arriving."""
        self._change_state(CloneClientEvent.STALE)
        return [ReopenSocket(snapshot_socket(self._server)), *self._load(now)]

    def _receive_snapshot(self, now: float, update: Update) -> list[Effect[bool]]:
        if self.state is CloneClientState.FOLLOWING:
            return []
        self._silent_at = now + self._pulse.silence_s
        if update.key != KTHXBAI:
            self._snapshot[update.key] = update
            return []
        return self._install_snapshot(now, update.number)

    def _install_snapshot(self, now: float, number: int) -> list[Effect[bool]]:
        """Replace the replica with the complete snapshot, and apply the updates that have arrived in the meantime."""
        self._change_state(CloneClientEvent.LOADED)
        self._refresh_at = now + self._refresh_s
        snapshot = self._snapshot
        self._snapshot = {}
        early_updates = self._early_updates
        self._early_updates = []

        self._may_lack_updates = self._is_snapshot_outdated
        if self._is_snapshot_outdated:
            self._refresh_at = now
        self._is_snapshot_outdated = False

        # Merge the updates first, so that no key goes back to an older value and is reported as changed again.
        self.number = number
        confirmations: list[Effect[bool]] = []
        for update in early_updates:
            confirmations += self._confirm_change(update)
            if update.number > self.number:
                self._advance_to(update)
                snapshot[update.key] = update

        effects: list[Effect[bool]] = []
        for key in [key for key in self.values if key not in snapshot]:
            effects += self._apply(now, Update(key))  # An update without a value deletes the key.
        for update in snapshot.values():
            effects += self._apply(now, update)
        self.is_complete = True
        return [*effects, *confirmations, *self._calls.finish_snapshot_waits()]

    # -- updates -------------------------------------------------------------------------------------------------------

    def _receive_update(self, now: float, update: Update) -> list[Effect[bool]]:
        # The server confirms a subscription on the client's private topic. Updates that it published before then were
        # not received, so load a new snapshot.
        if update.key[:1] == PRIVATE:
            return self._repair(now) if update.key == self._private_topic else []
        if self.state is CloneClientState.LOADING:
            return [] if update.key == HUGZ else self._receive_early_update(now, update)
        self._silent_at = now + self._pulse.silence_s
        if update.key == HUGZ:
            return []
        # After a gap, reload at once. If the last request is too recent, ``_advance_to`` schedules the reload.
        if self._follows_gap(update) and now >= self._load_began_at + self._pulse.heartbeat_s:
            return [*self._reload(now), *self._receive_early_update(now, update)]
        return [*self._apply_live_update(now, update), *self._confirm_change(update)]

    def _receive_early_update(self, now: float, update: Update) -> list[Effect[bool]]:
        """Keep an update for the snapshot that is loading. The old replica gets it too, since the user reads that."""
        self._early_updates.append(update)
        return self._apply_live_update(now, update) if self.is_complete else []

    def _follows_gap(self, update: Update) -> bool:
        """Whether updates before this one were lost. A client of a subtree cannot tell, since it gets only some."""
        return not self._subtree and update.number > self.number + 1

    def _apply_live_update(self, now: float, update: Update) -> list[Effect[bool]]:
        """Apply a live update, unless the replica has it already."""
        if update.number <= self.number:
            return []
        self._advance_to(update)
        return self._apply(now, update)

    def _confirm_change(self, update: Update) -> list[Effect[bool]]:
        """If the update confirms a change of this client, end that call."""
        change = self._calls.changes.pop(update.uuid, None)
        return [] if change is None else [DeliverItem(True, change.call_id)]

    def _advance_to(self, update: Update) -> None:
        """Record the sequence number of a new update."""
        if self._follows_gap(update):
            self._may_lack_updates = True
            # Updates were lost, so schedule a new snapshot. To limit the server's load, leave one heartbeat interval
            # between snapshot requests.
            self._refresh_at = min(self._refresh_at, self._load_began_at + self._pulse.heartbeat_s)
        self.number = update.number

    def _apply(self, now: float, update: Update) -> list[Effect[bool]]:
        """Set or delete one key of the replica, and wake the user if that is the first unread change."""
        key = update.key
        old = self.values.get(update.key, b"")
        self.expires_at.pop(key, None)
        if update.value:
            self.values[key] = update.value
            seconds = decode_lifetime(update.properties) if self._is_standby else None
            if seconds is not None:
                self.expires_at[key] = now + seconds
        else:
            self.values.pop(key, None)
        if old == update.value or self._is_standby:
            return []
        is_first = not self.changed
        self.changed[key] = None
        return [DeliverItem(True)] if is_first else []

    def _change_state(self, event: CloneClientEvent) -> None:
        self.state = STATES.after(self.state, event)
