"""The programs ``zmesh-node``, which runs a node, and ``zmesh``, the command-line tool.

Both offer the same commands: ``zmesh-node`` at its prompt, and ``zmesh`` in a shell. A command is a decorated function
that yields reports, each with lines for people and fields for JSON. Joining a mesh takes a second, so ``zmesh`` first
passes its command to a node that runs on this machine, through that node's *command socket*. Only if there is none does
it execute the command itself.

- ``start.py``: the entry points of both programs.
- ``hash_seed.py``: sets Python's hash seed, so that all workers of a mesh iterate over sets in the same order.
- ``secret_options.py``: keeps join strings and passwords out of the command line of ``zmesh-node``.
- ``main.py``: ``zmesh`` as a client of the command socket. It must stay quick to import.
- ``cli.py``: ``zmesh`` without a running node: parses the command line, and joins the mesh if necessary.
- ``node.py``: ``zmesh-node``.
- ``node_prompt.py``: the prompt of ``zmesh-node``.
- ``node_agents.py``: the agents of ``zmesh-node``, including those that ``--agent`` loads.
- ``node_clock.py``: waits while the clock is earlier than the machine's certificate.
- ``systemd.py``: reports the node's state to systemd.
- ``node_lifecycle.py``: the startup and shutdown of user code.
- ``hang_watchdog.py``: interrupts user code that blocks the event loop for too long.
- ``shutdown_watchdog.py``: ends a process whose shutdown hangs in user code.
- ``subprocesses.py``: ends the subprocesses of user code when their node exits.
- ``node_log.py``: the log of ``zmesh-node``.
- ``node_events.py``: writes messages and changes of the mesh to that log.
- ``store_process.py``: the process that runs the Raft replica beside ``--agent``.
- ``installed_version.py``: notices that zmesh was upgraded under a running node, which then starts no children.
- ``workers/``: the supervisor and the worker processes of ``--workers``.
- ``command_server.py``: the node's side of the command socket.
- ``framework/``: what all commands share: declaration, arguments, output, exit codes, the terminal.
- ``commands/``: the commands for using and inspecting a mesh.
- ``admin/``: the commands for administering it.

The directory is ``tools/`` at the top of the repository, but can only be imported as ``zmesh.tools``, so that it never
shadows a user's own module ``tools``.
"""

__all__: list[str] = []

if not __name__.startswith("zmesh."):
    raise ImportError("import zmesh.tools instead: this directory is a part of zmesh, not a package by itself")
