"""A sender that has missed a deploy learns which of its kept messages the old container has handled.

A *bookmark* says how far an ephemeral node has come in one sequence. When that node leaves, it stores its bookmarks
on a few permanent nodes, the *trustees* (docs/spec/07-durable.md, section 8).

- ``table``: the bookmarks in a trustee's journal
- ``exchange``: storing bookmarks on other nodes, and fetching them
- ``recovery``: what a sender does with the kept messages of a node that has lost them
- ``work``: a restarted sender learns which of its work items a stopped node, of any machine, has handled
"""
