"""``@zmesh.subscriber``, which attaches a subscription to a function and changes nothing else about it."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from types import MethodType
from typing import Any, Final, NamedTuple, TypeVar

from zmesh.base.model import Overflow
from zmesh.base.public import exported_from
from zmesh.errors import UsageError
from zmesh.messaging.validation import check_served_concurrency
from zmesh.topics.backend import SubscribeOptions

Marked = TypeVar("Marked", bound=Callable[..., object])
SUBSCRIBER_ATTRIBUTE: Final = "_zmesh_subscriber"


class SubscriberOptions(NamedTuple):
    """The arguments of ``@zmesh.subscriber``."""

    subscription: SubscribeOptions
    concurrency: int


@exported_from("zmesh")
def subscriber(
    topic: str,
    /,
    *,
    queue: str | None = None,
    newest: bool = False,
    last_values: bool = False,
    durable: bool = False,
    concurrency: int = 1,
    overflow: Overflow | None = None,
) -> Callable[[Marked], Marked]:
    """Declare a function or a method that is called for each event of a topic. The function is returned unchanged.

        @zmesh.subscriber("sensors.*", queue="alarms")
        def check(reading: Reading) -> None: ...

        zmesh.connect().topic("sensors.hall", Reading).publish(Reading(21.5))

    Serve it with ``zmesh-node --agent MODULE`` or ``AgentNetwork.serve``. The parameter's annotation is the type of the
    values. With ``zmesh.Event[Reading]``, the function gets the whole event. The function may also take a
    ``zmesh.Context`` as its first parameter.

    A plain ``def`` runs in a thread. An exception is logged, and a durable event is then delivered again.

    Args:
        topic: The topic's name. ``*`` matches one token between dots, and a final ``>`` matches the rest.
        queue: The name of a queue group, whose members share the events. Without it, every worker gets every event.
        newest: Skip to the newest event of each topic, and of each ``key`` that it is published with. Publishers never
            wait for this subscriber.
        last_values: Receive the retained values first.
        durable: Keep durable events for the ``queue`` while none of its subscribers is running.
        concurrency: How many events one worker handles at a time. The default of 1 keeps them in order.
        overflow: What happens when the subscriber falls behind. With ``Overflow.BLOCK``, publishers wait for as
            long as its node lives. With ``DROP_OLDEST`` or ``DROP_NEWEST``, they never wait, and it misses what
            does not fit. By default, they wait unless it stalls for 30 s, or holds back another subscriber.

    Raises:
        UsageError: An option is invalid, or the name has MQTT's wildcards.
    """
    # Used without parentheses, the decorator receives the function in place of the topic.
    if callable(topic):
        raise UsageError('@zmesh.subscriber needs the name of a topic, as in @zmesh.subscriber("sensors.*")')
    subscription = SubscribeOptions(topic, queue, newest, last_values, durable, overflow=overflow)
    options = SubscriberOptions(subscription.checked(), concurrency)
    check_served_concurrency(concurrency)

    def mark(target: Any) -> Any:
        inner = target.__func__ if isinstance(target, staticmethod | classmethod) else target
        if not inspect.isfunction(inner) or inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
            raise UsageError(f"@zmesh.subscriber decorates a 'def' or 'async def' without yield, not {inner!r:.100}")
        if subscriber_options_of(inner) is not None:
            raise UsageError(f"{inner.__qualname__} already subscribes: use a wildcard, or one function per topic")
        setattr(inner, SUBSCRIBER_ATTRIBUTE, options)
        return target

    return mark


def subscriber_options_of(value: Any) -> SubscriberOptions | None:
    """Return the options of a function that has ``@zmesh.subscriber``, or None for any other value.

    The lookup is static, so it does not trigger lazy proxies such as Flask's ``request``.
    """
    if type(value) in (MethodType, staticmethod, classmethod):
        value = value.__func__
    options = inspect.getattr_static(value, SUBSCRIBER_ATTRIBUTE, None)
    return options if type(options) is SubscriberOptions else None
