"""The certificate authority of a mesh: who is admitted, and who is revoked.

The machine that creates a mesh holds its root CA key. It can give other machines a *delegation*: a
certificate that lets them act as the authority too. There is no server. The authority is code that runs on these
machines, in a node or in a command, and keeps its records in the key directory.

    enrolment.py       the join string, and the messages by which a new machine redeems it
    authority.py       issues invitations and certificates, and records them
    administration.py  signs rulings: revocations, roles, delegations, withdrawn invitations, policies
    inventory.py       lists the machines that were admitted and not forgotten, and the invitations
    name_reuse.py      gives the name of a forgotten machine to a new one, and cancels the old certificate
    former_names.py    remembers which names forgotten ephemeral machines had
"""
