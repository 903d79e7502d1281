"""Warns of the socket options that ZeroMQ accepts, but that cannot do in a pattern what they do on a bare socket."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

import zmq

from zmesh.patterns.machine.loss_reporter import logger
from zmesh.patterns.machine.sockets import SocketConfig


class _IneffectiveOption(NamedTuple):
    option: zmq.SocketOption
    # This value asks for nothing, so it causes no warning.
    default: int
    explanation: str
    # The option does work on sockets of these types.
    works_on: tuple[int, ...] = ()


_INEFFECTIVE_OPTIONS: Final = (
    _IneffectiveOption(
        zmq.XPUB_NODROP,
        0,
        "publishing never waits, and all subscribers miss a message for which one has no room. Pass "
        "options={zmq.SNDHWM: 0} instead, for queues without a limit",
    ),
    _IneffectiveOption(zmq.SNDTIMEO, -1, "it never waits in ZeroMQ. Where a call can wait, use timeout_s="),
    _IneffectiveOption(zmq.RCVTIMEO, -1, "it has its own timers. Use timeout_s=, for_s= or asyncio.timeout"),
    _IneffectiveOption(
        zmq.CONFLATE,
        0,
        "ZeroMQ ignores it on this type of socket. Pass newest=True to a subscriber",
        works_on=(zmq.DEALER, zmq.PULL, zmq.PUSH, zmq.PUB, zmq.SUB),
    ),
)


def warn_of_ineffective_options(owner: str, configs: Collection[SocketConfig]) -> None:
    """Log one warning for each of the user's options that works on none of the sockets that have it."""
    for option, default, explanation, works_on in _INEFFECTIVE_OPTIONS:
        kinds = {config.kind for config in configs if config.options and config.options.get(option, default) != default}
        if kinds and kinds.isdisjoint(works_on):
            logger.warning("zmq.%s does not work on %s: %s", option.name, owner, explanation)
