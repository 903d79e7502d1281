"""Finds addresses at which nodes may answer: by mDNS, in a Consul, an etcd or the DNS, and from the configuration.

A found address proves nothing; only an introduction proves which node is there. All ways have the same interface:
``start``, ``stop`` and ``state``, and callbacks, ``found`` for each address and ``failed`` for a message to the user.
If one of them fails, the others go on. ``Discovery`` in ``search.py`` runs those that a node uses.
"""
