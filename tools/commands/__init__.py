"""The commands for using and inspecting a mesh.

Each module has the commands of one subject, and registers them when it is imported. To add a command, write a function
with ``@network_command`` or ``@disk_command``, and add its first word to ``TOPICS`` (``framework/options.py``). A new
module must be imported by ``cli.py``.

- ``members.py``: ``members``, ``agents``, ``drain`` and ``maintenance``.
- ``functions.py``: ``functions`` and ``call``.
- ``jobs.py``: ``jobs``.
- ``messages.py``: ``send``, ``request``, ``publish``, ``listen``, ``topics`` and ``why``; ``say``, ``join`` and
  ``leave`` at the prompt.
- ``durable_groups.py``: what ``topics`` and ``doctor`` say about durable queue groups.
- ``recordings.py``: reads the files of ``publish --replay``.
- ``dead_letters.py``: ``dead-letters``, ``replay`` and ``purge``.
- ``state.py``: ``state``, which reads, writes and watches shared state.
- ``state_files.py``: ``state backup``, ``state restore`` and ``encrypt``, for stopped nodes.
- ``monitoring.py``: ``top``, ``events``, ``losses``, ``ping``, ``bench``, ``ready`` and ``report``.
- ``doctor.py``: ``doctor``, which diagnoses faults.
- ``findings.py``: the results of the doctor's checks, and their summary.
- ``mcp.py``: ``mcp``, the MCP server on standard input and output.
- ``completion.py``: ``completion``, the scripts for Tab completion.
"""
