"""The commands for administering a mesh: its machines, their rights, and their stored data.

Many of them must work while no node runs, and so have a variant that uses only this machine's files. A decision such as
a revocation has to reach all nodes. Its command therefore names the nodes that have confirmed it, and exits with code 5
if some have not. ``audit.py`` records these commands in the audit log.

- ``machines.py``: ``init``, ``machines``, ``role``, ``revoke``, ``reinstate``, ``revoked`` and ``forget``.
- ``invitations.py``: ``invite``.
- ``authority.py``: ``authority``, which manages the mesh's certificate authority.
- ``policy.py``: ``policy``, which manages the access policy.
- ``token.py``: ``token``, ``tokens``, ``renew-token``, ``revoke-token`` and ``certificate``, for the gateway.
- ``audit.py``: ``audit``, and the recording of commands.
- ``raft.py``: ``raft``, which manages the voters of the Raft store.
- ``backup.py``: ``backup`` and ``restore`` of a whole machine.
"""
