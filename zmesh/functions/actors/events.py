"""The events of ``Context.publish_on_commit``.

An actor's method uses these events to announce a change only if the change is stored. A call must not fail once its
state is stored. So the events are validated before the state is written, and published afterwards.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from zmesh.base.limits import ATTACHMENT_BYTES
from zmesh.coordinator.keyed.turns import AgentKey
from zmesh.errors import NetworkError
from zmesh.functions.context import DeferredEvent
from zmesh.messaging.protocol.loss_log import LossCause
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.validation import checked_payload
from zmesh.security.policy.rules import Act

logger = logging.getLogger("zmesh.topics")


def check_event(runtime: NodeRuntime, agent_id: int, event: DeferredEvent) -> None:
    """Check that an event can be published. Raises ``MessageTooLarge`` or ``Refused``."""
    checked_payload(event.payload, runtime.max_message_bytes)
    if event.is_durable:
        checked_payload(event.payload, ATTACHMENT_BYTES, "the limit for durable messages")
    runtime.access.check(Act.PUBLISH, event.topic, agent_id)
    if not event.is_sealed:
        # The policy may require this topic's events to be *sealed*, which means end-to-end encrypted.
        runtime.access.check_publish_unsealed(event.topic)


async def publish_events(runtime: NodeRuntime, actor: AgentKey, events: Iterable[DeferredEvent]) -> None:
    """Publish events in order. One that fails is logged and counted as lost."""
    for event in events:
        try:
            await event.publish()
        except NetworkError as error:
            detail = f"{actor} has stored its state, but could not publish to {event.topic!r}: {error}"
            logger.error("%s", detail)
            # The event has no message id, which would consist of a prefix and a number.
            runtime.losses.record(LossCause.HANDLER_ERROR, prefix="", first=0, detail=detail)
