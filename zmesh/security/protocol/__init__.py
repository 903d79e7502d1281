"""The rules of trust, without I/O or cryptography: which certificates are valid, and which rulings are in force.

A certificate binds a node's keys to its name. A *ruling* is an entry of the mesh's revocation list: a signed decision
of the authority that revokes keys, reinstates them, or gives them a delegation. Every node applies the same
rules to the same rulings, so all agree on who is a member without asking a server. Signatures are checked by the
callers, so that the rules can be tested and simulated without keys.

    chains.py      certificates, and the rules for chains of them
    rulings.py     rulings, and ``RulingBook``, which decides which ones are in force
    amendments.py  rulings that change a machine's roles, withdraw an invitation, or release a name
"""
