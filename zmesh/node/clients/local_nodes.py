"""``LocalNodes``: what the nodes of this process tell its clients, which import no node to ask."""

import threading
from typing import ClassVar


class LocalNodes:
    """Nodes register here. As long as none has, no call of a client can come from a handler or a served function."""

    exist: ClassVar[bool] = False
    # The thread of each server for clients. A blocking client in that thread would wait for the loop that it blocks.
    accepting_threads: ClassVar[dict[object, threading.Thread]] = {}
