"""Checks a node's writes against the locks of their task (see ``zmesh.state.api.held_locks``).

A write to the weak store has no referee, so it relies on the lease, and calls ``confirm_locks`` as its last wait. A
write to the Raft store also carries the locks' fences, which the store checks when it applies the write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from zmesh.base.process.lock_context import HELD_LOCKS
from zmesh.state.api.held_locks import Hold, raise_if_lost
from zmesh.state.api.strong_keys import Fence
from zmesh.state.api.timeouts import TIMEOUT_S

# No event marks the renewal of a lease, so a write that waits for one checks at this interval.
RENEWAL_POLL_S: Final = 0.02
# A lock whose renewal is this late counts as lost. A singleton gives up its term well before that.
RENEWAL_WAIT_S: Final = TIMEOUT_S


async def confirm_locks(locks: Sequence[Hold] = ()) -> None:
    """Return once these locks, or else those of the current task, are certain to be held. Raises ``LockLost``.

    This suspends only while a renewal is late, as it is after a singleton has blocked the event loop for a second.
    """
    if not (locks or HELD_LOCKS.get()):
        return
    waited_s = 0.0
    while holds := [hold for hold in locks or HELD_LOCKS.get() if hold.is_guarding]:
        raise_if_lost(holds)
        late = [hold for hold in holds if not hold.is_held]
        if not late:
            return
        if waited_s >= RENEWAL_WAIT_S:
            raise late[0].error()
        await asyncio.sleep(RENEWAL_POLL_S)
        waited_s += RENEWAL_POLL_S


def fences_in(holds: list[Hold], mesh_id: str) -> list[Fence]:
    """The fences that the Raft store of a mesh can check, the innermost first. A program may be in several meshes."""
    return [hold.fence for hold in reversed(holds) if hold.fence is not None and hold.lock.mesh_id == mesh_id]
