"""Delivers INTERLEAVED record groups, whose messages alternate between agents.

Such a group lists an *address* (receiver, sender, message type) for each message in its ``correlations`` field.
Messages beyond the end of that list repeat the last address.

The *general path*, ``RecordDispatcher.deliver``, creates a ``Batch`` and starts a coroutine whenever the address
changes. That setup costs more than handling a single message. Here, consecutive messages share
one batch and one coroutine until a handler suspends. The order of messages is the same as on the general path.
``perf/cliffs.py`` measures the gain.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Container, Iterator
from itertools import count, repeat
from typing import Any, Final

from zmesh.messaging.mailboxes.batches import Batch, CreditWindow
from zmesh.messaging.mailboxes.handlers import HandlerOwner, RunningHandler
from zmesh.messaging.mailboxes.mailbox import Mailbox
from zmesh.messaging.mailboxes.outcomes import QUERY
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.mailboxes.turns import CHECK_INTERVAL_S
from zmesh.messaging.outbox import Origin, Outbox, ReceivedMessage
from zmesh.messaging.protocol.frames import ADDRESS_FIELDS, Kind, RecordGroup, split_interleaved, with_encoding
from zmesh.messaging.received import MESSAGE_TYPES, PRIORITIES, message_ids
from zmesh.messaging.runtime import NodeRuntime

# If the started coroutines handle fewer messages than this on average, the general path is faster.
MIN_MESSAGES_PER_START: Final = 3
# ``_run_interleaved`` replaces this by the receiver's id before it calls each handler.
NO_AGENT_YET: Final = 0
# Interleaved messages never expire.
NO_TTL: Final = 0

# The general path has the same parameters and result as ``InterleavedDelivery.deliver``.
GeneralPath = Callable[[Outbox, RecordGroup, int, int, int, CreditWindow], int]


class InterleavedCall(RunningHandler, kw_only=True):
    """The state that ``_run_interleaved`` shares with its caller. ``message`` is the current message.

    ``batch`` contains no messages. It only supplies the ``origin`` and ``credit_window`` of the incoming link.
    """

    owner: HandlerOwner  # The handlers share one context, so its owner changes with each message.
    mailbox: Mailbox | None = None  # This mailbox's handler was called last.
    check_at: float = 0.0  # See ``Turns``.
    needs_general_path: bool = False  # No handler was called for ``message``, so the caller must deliver it.


class InterleavedDelivery:
    """Calls handlers directly, and passes the messages that need a check, or must wait, to the general path.

    For example, six messages go to the agents A, B, C, A, B, A. C is busy, and B's handler suspends the second time.

    1. A coroutine calls the handlers of A and B, and returns at C's message, which takes the general path.
    2. A second coroutine calls A's handler, and suspends in B's. It becomes that handler's task.
    3. A third coroutine handles the last message. All three read from the same iterator.
    """

    def __init__(self, runtime: NodeRuntime, mailboxes: Mailboxes, general_path: GeneralPath) -> None:
        self._runtime = runtime
        self._mailboxes = mailboxes
        self._general_path = general_path

    def deliver(
        self,
        outbox: Outbox,
        record_group: RecordGroup,
        first: int,
        timestamp: int,
        credit_bytes: int,
        credit_window: CreditWindow,
    ) -> int:
        """Deliver the messages, which are numbered from ``first``. Returns how many are queued or being handled.

        Each of those releases ``credit_bytes`` to ``credit_window`` when it finishes, so that the peer may send more.
        ``outbox`` is the link back to that peer, and its ``origin`` identifies the peer.
        """
        runtime = self._runtime
        mailboxes = self._mailboxes

        # Decide how many leading messages may have their handlers called from here.
        address_count = len(record_group.correlations or ()) // ADDRESS_FIELDS
        direct_count = address_count
        if address_count < len(record_group.payloads):
            # The last address stands for a run of messages, which the general path delivers as one batch. For example,
            # with the addresses A, B, C and five messages, two are handled here, and the three for C form the run.
            direct_count = address_count - 1
        if runtime.losses.watched.callbacks or runtime.tracing.has_spans:
            # Only the general path reports outcomes to waiting senders, and creates tracing spans.
            direct_count = 0
        messages = _messages(record_group, direct_count, first, timestamp, outbox.origin)
        # ``starter.step`` runs a coroutine at once. It returns a task if the coroutine suspends, and otherwise None.
        starter = mailboxes.handlers.starter
        unfinished_count = 0  # This many messages still use their sender's credit.
        delivered_count = 0
        coroutine_count = 0

        # Each pass starts one coroutine, which handles messages until a handler suspends or a message must wait.
        while delivered_count < direct_count:
            # Stop if handlers suspend so often that the coroutines save nothing. The first start is not counted.
            is_worthwhile = delivered_count >= (coroutine_count - 1) * MIN_MESSAGES_PER_START
            if not is_worthwhile:
                break
            coroutine_count += 1
            # A mailbox looks up a message's origin and credit in a batch, so this one supplies only those.
            accounting = Batch(
                messages=iter(()),
                left=0,
                credit_window=credit_window,
                reply_to=None,
                credit_bytes=credit_bytes,
                deadline=None,
                origin=outbox.origin,
                uses_link_credit=True,
            )
            owner = HandlerOwner(starter.node, agent_id=NO_AGENT_YET)
            call = InterleavedCall(reply_to=None, batch=accounting, owner=owner)
            handling = _run_interleaved(messages, call, mailboxes, runtime)
            call.task = starter.step(handling, starter.new_context(owner))

            # The coroutine has ended or suspended. ``call`` says at which message, and why.
            number = call.message._number
            delivered_count = number - first + 1
            if call.needs_general_path:
                single = _record_group_of(call.message)
                unfinished_count += self._general_path(outbox, single, number, timestamp, credit_bytes, credit_window)
            elif call.task is not None and call.mailbox is not None:
                # The message's handler has suspended, so its mailbox tracks it from now on.
                unfinished_count += _track_suspended(call.mailbox, call)

        # The remaining messages take the general path, as one record group per run with the same address.
        if delivered_count == len(record_group.payloads):
            return unfinished_count
        for run, index in split_interleaved(record_group, delivered_count):
            unfinished_count += self._general_path(outbox, run, first + index, timestamp, credit_bytes, credit_window)
        return unfinished_count


async def _run_interleaved(  # noqa: C901  # A call would slow every message.
    messages: Iterator[ReceivedMessage],
    call: InterleavedCall,
    mailboxes: Mailboxes,
    runtime: NodeRuntime,
) -> None:
    """Handle messages for different agents. For speed, this inlines ``Mailbox.deliver`` and the one-way loop.

    If a handler suspends, the caller must call ``_track_suspended``. The coroutine also stops early if:

    - A call was slow, so its mailbox must wait for its turn.
    - A message cannot be handled at once. This sets ``call.needs_general_path``.
    - A handler has cancelled the current task or set a context variable. The remaining handlers would run in the
      same task, so the change would affect them too.
    """
    handlers = mailboxes.handlers
    statistics = runtime.statistics
    active_agents = runtime.active_agents
    # The policy is known to allow these (node, sender, receiver) triples.
    admitted: Container[object] = runtime.access.admitted
    batch = call.batch
    node_id = batch.origin and batch.origin.node_id
    task, context = handlers.starter.current
    find_mailbox: Callable[[Any], Mailbox | None] = mailboxes.get
    initial_context = context.copy()
    clock = handlers.clock
    call.check_at = clock() + CHECK_INTERVAL_S
    for message in messages:
        call.message = message
        mailbox = find_mailbox(message.to_agent)
        if mailbox is None or mailbox.runner.handler is None:
            call.needs_general_path = True
            return
        runner = mailbox.runner
        calls = runner.calls
        handler = mailbox.runner.handler
        is_busy = mailbox.backlog.batches.length or calls.is_saturated or mailbox.backlog.held_senders
        is_watched = mailbox.turns.calls_to_watch or mailbox.filter_batch is not None
        if is_busy or is_watched or (node_id, message.from_agent, message.to_agent) not in admitted:
            call.needs_general_path = True
            return
        mailbox.delivered += 1
        active_agents[mailbox.agent_id] = None
        statistics.messages_delivered += 1
        calls.starting_batch = batch
        call.mailbox = mailbox
        handlers.last_started_agent = call.owner.agent_id = mailbox.agent_id
        batch.first = message._number
        batch.end = message._number + 1
        try:
            result = handler(message)
            if runner.always_awaitable or (result is not None and inspect.isawaitable(result)):
                result = await result  # type: ignore[misc]  # awaitable, as just seen
            if result is not None and (type(result) is not bytes or message.message_type is QUERY):
                runner.outcomes.discard_result(message, result)
        except (asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit) as error:
            runner.outcomes.report_interruption(batch, message, error, call)
        except BaseException as error:  # noqa: BLE001  # a handler may raise anything, which is reported
            runner.outcomes.report_exception(batch, message, error, call)
        if call.task is not None:
            if mailbox.backlog:
                del task  # A further reference would prevent the reuse of the task.
                batch = await runner.task_reuse.handle_backlog(handler, batch, call)
            calls.finish(batch, call)
            return
        calls.starting_batch = None
        if clock() > call.check_at and _was_slow(mailbox, call):
            return
        # This hot path inlines ``is_unchanged``.
        try:
            if context != initial_context or task.cancelling():
                return
        except Exception:  # noqa: BLE001  # A new value may refuse to be compared.
            return


def _track_suspended(mailbox: Mailbox, call: InterleavedCall) -> int:
    """Track a handler that has suspended in ``_run_interleaved``. Returns 1 if it keeps its credit, or else 0."""
    mailbox.calls.starting_batch = None
    call.task.get_coro().run_step = mailbox.turns.run_step  # type: ignore[union-attr]  # It is a ``_TaskBody``.
    _was_slow(mailbox, call)
    return mailbox.calls.track(call.batch, call)


def _was_slow(mailbox: Mailbox, call: InterleavedCall) -> bool:
    """Call ``Turns.check`` with the time that the mailboxes of ``_run_interleaved`` share."""
    turns = mailbox.turns
    turns.check_at = call.check_at
    was_slow = turns.check()
    call.check_at = turns.check_at
    return was_slow


def _messages(
    record_group: RecordGroup, amount: int, first: int, timestamp: int, origin: Origin
) -> Iterator[ReceivedMessage]:
    """The first ``amount`` messages, as ``received_messages`` makes them."""
    addresses = record_group.correlations or []
    receivers = addresses[0::ADDRESS_FIELDS]
    senders = addresses[1::ADDRESS_FIELDS]
    message_types = [MESSAGE_TYPES[number] for number in addresses[2::ADDRESS_FIELDS]]
    timestamps = repeat(timestamp)
    ttls = repeat(NO_TTL)
    priorities = repeat(PRIORITIES[record_group.priority])
    ids = message_ids(origin.id_prefix, first, amount)
    encodings = repeat(record_group.encoding)
    origins = repeat(origin)
    numbers = count(first)
    # Each column fills one field of ``ReceivedMessage``, and ``ids`` ends the iteration after ``amount`` messages.
    # Unlike a generator, ``map`` runs no Python code to create a message.
    return map(
        ReceivedMessage,
        senders,
        receivers,
        record_group.payloads,
        message_types,
        timestamps,
        ttls,
        priorities,
        ids,
        encodings,
        origins,
        numbers,
        strict=False,
    )


def _record_group_of(message: ReceivedMessage) -> RecordGroup:
    """Wrap one message in a record group, for the general path."""
    receiver = message.to_agent or 0
    single = RecordGroup(
        Kind.MESSAGE, receiver, message.from_agent, message.message_type, message.priority, NO_TTL, [message.payload]
    )
    return with_encoding(single, message.encoding)
