"""Keeps the data of a machine's stopped nodes available (docs/design/25-restarts.md).

Files belong to a node's name, and a program may get another name at each start. So a running node *revives* a stopped
one whose files the mesh needs: it runs that node briefly, without user code, and lets it leave in the ordinary way.

- ``reviver``: decides which stopped nodes must run, and for how long
- ``first_reads``: holds back first reads until the mesh has the state of those nodes
- ``siblings``: what the directories and journals of the machine's other nodes contain
- ``problems``: reports damaged directories, and messages that cannot be delivered
- ``coverage``: finds the stopped nodes whose shared state no running node has
- ``revived_node``: what a node does while it is revived
- ``machine_home``: the interface to the directories of the machine's other nodes
- ``real_machine``: its implementation with a key directory and a thread
"""
