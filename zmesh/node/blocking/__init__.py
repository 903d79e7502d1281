"""``zmesh.connect()``: the functions of the mesh for code without asyncio (docs/design/18-blocking-client.md).

The blocking client is an ordinary ``AgentNetwork`` whose event loop runs in a daemon thread. A calling thread
serializes its arguments, submits a coroutine to that loop, and blocks until the result is there. The rest of the code
deals with what threads add: Ctrl-C, forks, and the end of the program.

- ``client``: ``connect`` and ``BlockingClient``, which chooses the node for each call.
- ``remotes``: the blocking counterparts of ``Remote``, ``RemoteStream`` and ``Job``.
- ``portal``: runs coroutines in the node's loop on behalf of other threads.
- ``node_thread``: the thread with the node, and its shutdown.
"""
