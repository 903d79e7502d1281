"""Deposits that are neither lost nor counted twice, with durable messages.

python examples/bank.py vault       # in one terminal: keeps the balance, in the file bank.sqlite
python examples/bank.py teller      # in another, or on another machine of the mesh: type amounts

Kill either program at any time, even with SIGKILL, and restart them in any order. Each deposit that the teller has
printed as accepted is counted exactly once. A deposit that the teller did not confirm may or may not be counted.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import sys

import zmesh

VAULT_ID = 100


def opened_database() -> sqlite3.Connection:
    """Open the database, and create the account with a balance of 0 if it is missing."""
    database = sqlite3.connect("bank.sqlite")
    with database:
        database.execute("CREATE TABLE IF NOT EXISTS account (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL)")
        database.execute("INSERT OR IGNORE INTO account VALUES (1, 0)")
    return database


def balance(database: sqlite3.Connection) -> int:
    ((amount,),) = database.execute("SELECT balance FROM account").fetchall()
    return int(amount)


async def vault() -> None:
    """Put each deposit into the account, once."""
    database = opened_database()

    def deposit(message: zmesh.AgentMessage) -> None:
        """Apply a deposit. If the process crashes meanwhile, the message is redelivered after the restart."""
        with database:  # One transaction stores the new balance and the deduplication record.
            if zmesh.once(database, message):
                database.execute("UPDATE account SET balance = balance + ?", (int(message.payload),))
        print(f"balance {balance(database)}")

    # Durable messages are stored per node id, so the id must stay the same across restarts.
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="vault")) as network:
        print(f"balance {balance(database)}; Ctrl-C stops it")
        await network.register_agent(VAULT_ID, handler=deposit)
        await asyncio.Event().wait()


async def teller() -> None:
    """Accept deposits, even while the vault is down."""
    async with zmesh.AgentNetwork(zmesh.NetworkConfig(node_id="teller")) as network:
        agent = await network.register_agent(os.getpid())
        typed = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(typed), sys.stdin)
        print("type an amount; Ctrl-D ends it")
        async for line in typed:
            amount = line.decode(errors="replace").strip()
            if not (amount.isascii() and amount.isdigit() and len(amount) < 12):
                print("an amount is a whole number, of 11 digits at most")
                continue
            # The call returns when the message is on this machine's disk.
            await agent.send(VAULT_ID, amount.encode(), durable=True)
            print(f"accepted {amount}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["vault"]:
            work = vault()
        case ["teller"]:
            work = teller()
        case _:
            sys.exit(__doc__)
    try:
        zmesh.run(work)
    except KeyboardInterrupt:
        pass
    except zmesh.NetworkError as error:
        sys.exit(f"{error}")
