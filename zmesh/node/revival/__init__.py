"""Keeps the data of a machine's stopped nodes available (docs/design/25-restarts.md).

Files belong to a node's name, and a program may get another name at each start. So a running node *merges* the shared
state in a stopped one's files into its own. For quorums and durable messages, it *revives* the stopped node: it runs
that node briefly, without user code, and lets it leave in the ordinary way.

- ``siblings``: what the directories and journals of the machine's other nodes contain
- ``merger``: joins their shared state into this node's, and marks their files
- ``first_reads``: decides when to merge, and holds back first reads until then
- ``reviver``: decides which stopped nodes must run, and for how long
- ``revived_node``: what a node does while it is revived
- ``outboxes``: reads what the other nodes have yet to send, so that this node does not overtake it
- ``journal_search``: finds a message in their journals, for ``AgentNetwork.why``
- ``problems``: reports damaged directories, and messages that cannot be delivered
- ``machine_home``: the interface to the directories of the machine's other nodes
- ``real_machine``: its implementation with a key directory and a thread
"""
