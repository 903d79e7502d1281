"""Broadcast trees, which carry the broadcasts of a large mesh (docs/design/08-broadcast-trees.md).

- ``plumtree``: pushes each origin's frames along a tree, and repairs that tree.
- ``overlay``: chooses the neighbours among which the trees are built.
- ``codec``: the wire format.
"""
