"""The frontend for AI assistants: a server of the Model Context Protocol (MCP).

An assistant gets an agent of its own in the mesh, and a few tools with which it lists agents, calls functions, sends
and reads messages, and uses shared state. MCP is JSON-RPC over one of two transports: HTTP at ``/mcp``, or standard
input and output (``zmesh mcp``). That command must answer before the slow import of the library has finished, so only
``endpoint.py`` may import the library when it is loaded.

- ``jsonrpc.py``: parses and validates requests, for all supported versions of MCP.
- ``methods.py``: serves those requests.
- ``toolbox.py``: the interface by which the tools are listed and called.
- ``assistant.py``: the assistant's agent, and the built-in tools.
- ``inbox.py``: the messages that wait for the assistant.
- ``tool_parameters.py``: the schemas of the built-in tools, and the checks of their arguments.
- ``function_tools.py``: functions of the mesh as tools.
- ``job_tools.py``: jobs as MCP tasks, and the tool ``job``.
- ``endpoint.py``: the HTTP transport.
"""
