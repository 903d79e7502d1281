"""Durable queue groups: they belong to the mesh, and outlast every process (docs/design/04-durable-messages.md).

The *directory* has one record for each pattern and queue name. A publisher stores a copy of a durable event for each
group that the directory lists, whether or not the group has a running member.

- ``table``: ``GroupTable`` has the records, merges them, and decides what a changed pattern means
- ``directory``: ``GroupDirectory`` stores the table in the journal, and replicates it
- ``members``: how a publisher knows the absent members of groups that are not in the directory
- ``quorum``: whether a node sees enough of the mesh to know all groups
- ``backlogs``: events that wait on their publisher's disk until a member of their queue group has room
- ``held``: a publisher that is cut off keeps its events for the groups that it cannot know yet
- ``capability_listing``: the backlogs of capabilities, which are collected in the same way as those of groups.
- ``listing``: the groups with their backlogs, for ``zmesh topics`` and ``zmesh doctor``
"""
