"""Makes ``zmesh-node`` wait for its clock. A board without a battery boots in 1970, until NTP sets the time."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from zmesh.base.model import now_ms
from zmesh.errors import InvitationError, KeystoreError
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.options import join_beside_local_nodes
from zmesh.tools.systemd import notify_systemd

if TYPE_CHECKING:
    from zmesh import AgentNetwork
    from zmesh.security.keystore import Keystore
    from zmesh.tools.node_log import NodeLog

CLOCK_POLL_S: Final = 0.5
# Each poll asks systemd for this much more time, which is its default for a whole start.
START_EXTENSION_S: Final = 90


async def join_when_clock_is_set(network: AgentNetwork, keystore: Keystore, log: NodeLog) -> None:
    """Join the mesh. If that fails while the clock is earlier than this machine's certificate, wait and try again.

    The attempt comes before the wait, because a new join string can replace a certificate from a CA whose clock was
    ahead.
    """
    while True:
        # The clock may be set during an attempt that it has already spoiled.
        was_early = bool(keystore.describe_early_clock(now_ms()))
        try:
            await join_beside_local_nodes(network)
            return
        except KeystoreError, InvitationError:
            reason = keystore.describe_early_clock(now_ms())
            if not reason and not was_early:
                raise
        if reason:
            await _wait_for_clock(keystore, log, reason)


async def _wait_for_clock(keystore: Keystore, log: NodeLog, reason: str) -> None:
    text = f"waiting for the clock to be set: {reason}"
    log.event(Report("waiting_for_clock", [f"! {text}"], {"text": text}), always=True)
    notify_systemd(f"STATUS={text}")
    while keystore.describe_early_clock(now_ms()):
        notify_systemd(f"EXTEND_TIMEOUT_USEC={START_EXTENSION_S * 1_000_000}")
        await asyncio.sleep(CLOCK_POLL_S)
    notify_systemd("STATUS=")
