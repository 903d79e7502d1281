"""``once``: lets a handler apply a durable message to its own database exactly once, although it may be redelivered."""

from __future__ import annotations

import sqlite3

from zmesh.base.model import AgentMessage
from zmesh.base.public import exported_from
from zmesh.errors import UsageError

_CREATE_TABLE = "CREATE TABLE IF NOT EXISTS zmesh_handled (message_id TEXT PRIMARY KEY) WITHOUT ROWID"


@exported_from("zmesh")
def once(connection: sqlite3.Connection, message: AgentMessage) -> bool:
    """Whether this durable message is handled for the first time, as far as the database of ``connection`` knows.

    Puts the message's ``durable_id`` into the table ``zmesh_handled`` of that database, and begins a transaction if
    none is open. Commit that transaction together with your own changes. If the process dies after the commit, but
    before zmesh has noted that the message was handled, the handler runs again. ``once`` then returns False. Two sends
    with the same ``message_id`` are two messages. A message that is not durable is recognized by its ``message_id``.

        async def deposit(message):
            with database:                                   # one transaction, committed at the end
                if zmesh.once(database, message):
                    database.execute("UPDATE account SET balance = balance + ?", (int(message.payload),))

    (The pattern is known as the idempotent consumer, or inbox.) Raises ``UsageError`` for a connection in autocommit
    mode without a transaction, where the id would be committed by itself, and for arguments of other types.
    """
    _check_types(connection, message)
    if connection.isolation_level is None and not connection.in_transaction:
        raise UsageError("once() needs an open transaction: execute BEGIN first, or do not use isolation_level=None")
    if not connection.in_transaction:
        connection.execute("BEGIN IMMEDIATE")  # A deferred transaction can fail if another process writes too.
    connection.execute(_CREATE_TABLE)
    key = message.durable_id or message.message_id
    added = connection.execute("INSERT OR IGNORE INTO zmesh_handled VALUES (?)", (key,))
    return added.rowcount == 1


def _check_types(connection: object, message: object) -> None:
    if not isinstance(connection, sqlite3.Connection) or not isinstance(message, AgentMessage):
        raise UsageError(
            "once(connection, message) takes an open sqlite3.Connection and the message passed to the handler, not "
            f"{connection!r:.60} and {message!r:.60}"
        )
