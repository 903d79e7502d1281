"""Removes the dead letters of work items that their sender has given to another agent.

A worker that is cut off keeps trying its own copies of its work, while their sender reassigns them. The dead letters
that it makes are *stale*: the other agent handles the same messages, or makes dead letters of its own
(docs/spec/07-durable.md, section 6).

- ``positions``: where a work item was in its sender's journal, also after a node has passed it on
- ``log``: the sender records what it has reassigned, and answers questions about that
- ``checks``: a node with dead letters of work items asks their senders, and deletes the stale ones
"""
