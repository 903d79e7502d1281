"""Durable messages across the *siblings* of a node, which are the other nodes of its machine.

A journal belongs to a node's name, but a program without a fixed name may get another one at each start.

- ``summary``: what waits in a journal, in a form whose size does not depend on the backlog
- ``stopped``: decides when a stopped sibling must run briefly
- ``moves``: an agent's received messages follow it to its new node
- ``index``: a file that spares the siblings most questions to this node
- ``unsent``: the messages that an ended program has left in an outbox
- ``send_order``: newer messages of the machine wait for those
- ``outbox_index``: a file that lists them while their journal is open
- ``keys``: opens the messages that were sealed for an agent's former node
"""
