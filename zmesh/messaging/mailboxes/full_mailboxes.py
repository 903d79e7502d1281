"""The sender's side of a mailbox's backpressure: messages for a full mailbox wait, and all others pass them.

When a mailbox is full, its node sends an ``AllowanceUpdate``. The update names the highest priority that must wait (the
*level*), and how many more messages of such priorities may be sent (the *allowance*). An allowance of None means that
the mailbox is no longer full. The state machines of both sides are in ``protocol/backpressure.py``.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from zmesh.base.process.timers import TimerGroup, Timers
from zmesh.errors import NetworkError
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.backpressure import FullMailbox
from zmesh.messaging.protocol.control_codec import AllowanceUpdate
from zmesh.messaging.waiters import WaitingSender, fail_all, wake_all

# A peer can report this many full mailboxes, which is as many agents as a node may have.
MAX_FULL_MAILBOXES: Final = 10_000


class FullMailboxes:
    """Holds back messages for full mailboxes on other nodes, so that messages for other agents can pass them.

    The state is kept per peer, in the ``full_mailboxes`` of the ``Outbox`` that collects the messages to that peer.
    """

    def __init__(self, timers: Timers) -> None:
        self._timers = timers
        # These outboxes have had a full mailbox since the last call of ``awaited``.
        self.outboxes: dict[Outbox, None] = {}

    def awaited(self) -> Iterator[tuple[Outbox, int]]:
        """Yield the outbox and the agent of each full mailbox that a sender waits for."""
        self.outboxes = {outbox: None for outbox in self.outboxes if outbox.full_mailboxes}
        for outbox in self.outboxes:
            for agent_id, full_mailbox in outbox.full_mailboxes.items():
                # A sender that the mailbox has let pass may wait for the credit that the unread messages hold.
                waiters = chain(full_mailbox.waiters, outbox.waiters)
                if any(waiter.mailbox == agent_id and not waiter.is_over() for waiter in waiters):
                    yield outbox, agent_id

    def receive_control(self, outbox: Outbox, control: AllowanceUpdate) -> None:
        """Handle a receiver's update: a mailbox is full, has room for some more messages, or is no longer full."""
        full_mailbox = outbox.full_mailboxes.get(control.agent)
        if control.allowance is None:
            if full_mailbox is not None:
                del outbox.full_mailboxes[control.agent]
                wake_all(full_mailbox.free())
            return
        if full_mailbox is None:
            if len(outbox.full_mailboxes) >= MAX_FULL_MAILBOXES:
                return
            full_mailbox = outbox.full_mailboxes[control.agent] = FullMailbox()
            self.outboxes[outbox] = None
            self._timers.wake(TimerGroup.RARE)  # This starts the search for stalls.
            # Close the run of messages that share a header, so that those sent under the allowance start a new one.
            outbox.end_record_group()
        if control.priority > full_mailbox.level:
            for waiter in outbox.take_waiting(control.agent, above=full_mailbox.level):
                # These senders were waiting for the link's credit, and must now wait for the mailbox instead. Otherwise
                # they would use up the credit that senders to other agents are waiting for.
                _hold(full_mailbox, waiter)
        wake_all(full_mailbox.update_allowance(control.priority, control.allowance))

    async def enter(self, outbox: Outbox, to_agent: int, priority: int) -> None:
        """Wait until a message may go to that agent. Raises ``PeerLost``."""
        full_mailbox = outbox.full_mailboxes.get(to_agent)
        if full_mailbox is None or full_mailbox.may_send(priority):
            return
        waiter = WaitingSender(priority, to_agent)
        _hold(full_mailbox, waiter)
        await waiter.wait()

    def forget(self, outbox: Outbox) -> None:
        """Release all waiting senders, because the peer has dropped its session and will send them no allowance.

        If a mailbox is still full, the peer reports that again.
        """
        for agent in list(outbox.full_mailboxes):
            wake_all(outbox.full_mailboxes.pop(agent).free())

    def fail(self, outbox: Outbox, error: NetworkError) -> None:
        """Fail all waiting senders, because the session is over."""
        for full_mailbox in outbox.full_mailboxes.values():
            fail_all([waiter.future for waiter in full_mailbox.free()], error)
        outbox.full_mailboxes.clear()


def _hold(full_mailbox: FullMailbox[WaitingSender], waiter: WaitingSender) -> None:
    waiter.held_by = full_mailbox
    full_mailbox.wait(waiter.priority, waiter)
