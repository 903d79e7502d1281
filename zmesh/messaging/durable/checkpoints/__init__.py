"""A sender that has missed a deploy learns which of its kept messages the old container has handled.

A *checkpoint* says how far an ephemeral node has come in one sequence. When that node leaves, it stores its checkpoints
on a few permanent nodes, the *witnesses* (docs/spec/07-durable.md, section 8).

- ``table``: the checkpoints in a witness's journal
- ``exchange``: storing checkpoints on other nodes, and fetching them
- ``recovery``: what a sender does with the kept messages of a node that has lost them
"""
