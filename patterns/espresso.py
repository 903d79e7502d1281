"""Espresso: a proxy between publishers and subscribers that lets you watch both (docs/patterns/espresso.md).

A third socket, the tap, publishes a copy of all traffic, like the capture socket of ``zmq_proxy``. (P. Hintjens, The
ZeroMQ Guide, chapter 5, "Pub-Sub Tracing".)
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import zmq

from zmesh.base.public import exported_from
from zmesh.patterns.machine.frames import MAX_FRAME_BYTES
from zmesh.patterns.machine.handles import AsyncHandle, BlockingService, NamedListener
from zmesh.patterns.machine.protocol import Effect, Frames, PatternMachine, SendMessage, Unread
from zmesh.patterns.machine.settings import backlog_limit_of
from zmesh.patterns.machine.sockets import SNDHWM_OPTION, Context, Options, SocketConfig

# The names of the proxy's sockets.
PUBLISHERS: Final = "publishers"
SUBSCRIBERS: Final = "subscribers"
TAP: Final = "tap"


class _EspressoProxy(NamedListener):
    """The constructor that both proxies share. ``_drive`` connects the state machine to its sockets."""

    def __init__(
        self,
        publishers: str | Sequence[str],
        subscribers: str,
        tap: str,
        *,
        max_backlog_bytes: int | None = None,
        max_frame_bytes: int = MAX_FRAME_BYTES,
        options: Options | None = None,
        publisher_options: Options | None = None,
        context: Context | None = None,
    ) -> None:
        # Forward duplicate subscriptions too, because a last-value cache upstream must notice every new subscriber.
        verbose: Options = {zmq.XPUB_VERBOSER: 1}
        configs = {
            PUBLISHERS: SocketConfig(
                zmq.XSUB,
                publishers,
                options=publisher_options,
                max_frame_bytes=max_frame_bytes,
                max_backlog_bytes=backlog_limit_of(max_backlog_bytes),
            ),
            SUBSCRIBERS: SocketConfig(
                zmq.XPUB,
                bind=[subscribers],
                options=options,
                defaults=verbose,
                max_frame_bytes=max_frame_bytes,
                queue_option=SNDHWM_OPTION,
            ),
            TAP: SocketConfig(
                zmq.PUB, bind=[tap], options=options, max_frame_bytes=max_frame_bytes, queue_option=SNDHWM_OPTION
            ),
        }
        self._drive(EspressoMachine(), configs, context)


@exported_from("zmesh.patterns")
class EspressoProxy(_EspressoProxy, BlockingService[None]):
    """A publish-subscribe proxy that copies all traffic to a PUB socket at ``tap``. Call ``run`` to serve.

    The proxy connects to one or several ``publishers``, and listens at ``subscribers``.

    ``options`` are for the sockets that listen, ``publisher_options`` for the one that connects.
    The proxy drops messages when it is ``max_backlog_bytes`` behind its senders, by default 256 MiB.
    """


@exported_from("zmesh.patterns")
class AsyncEspressoProxy(_EspressoProxy, AsyncHandle[None]):
    """The asyncio version of ``EspressoProxy``. It runs until its ``async with`` block exits."""


class EspressoMachine(PatternMachine[None]):
    """Passes publications one way and subscriptions the other, and sends a copy of both to the tap."""

    def __init__(self) -> None:
        self.refused = 0  # This counts the messages from subscribers that neither subscribe nor unsubscribe.

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if socket == PUBLISHERS:
            return [SendMessage(SUBSCRIBERS, frames), SendMessage(TAP, frames)]
        if len(frames) != 1 or frames[0][:1] not in (b"\0", b"\1"):  # The byte 0 unsubscribes, and 1 subscribes.
            self.refused += 1
            return []
        return [SendMessage(PUBLISHERS, frames), SendMessage(TAP, frames)]

    def count_unfinished(self, unread: Unread) -> int:
        return sum(1 for socket, _ in unread if socket == PUBLISHERS)
