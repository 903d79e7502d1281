"""``LocalNodes``: lets clients learn about the nodes in their own process without importing the node's code."""

import threading
from typing import ClassVar


class LocalNodes:
    """Process-wide variables that nodes write and clients read."""

    # Whether an ``AgentNetwork`` has been created in this process. Until then, a client cannot be running inside a
    # handler or a served function.
    exist: ClassVar[bool] = False
    # This maps each ``ClientServer`` to the thread of its event loop. A blocking client in that thread would deadlock,
    # because it would block the loop that has to answer it.
    accepting_threads: ClassVar[dict[object, threading.Thread]] = {}
