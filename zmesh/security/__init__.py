"""Who is a member of a mesh, how a node proves it, and what it may do (docs/spec/04-trust.md).

Every mesh has its own certificate authority. A machine is admitted with an invitation, and gets a certificate that
binds its keys to its name. Every connection is authenticated with these keys. There is no server to ask: the
authority's later decisions, such as revocations and policies, are signed *rulings* that every node stores and passes
on. All of this is kept in a key directory on each machine, which ``Keystore`` opens.

    api.py                 the public names of this package
    keystore.py            ``Keystore``: the key directory
    node_identities.py     the names, keys and locks of this machine's nodes
    home_place.py          the id that tells a home directory's programs from those of its copies
    founding.py            creates a mesh at a node's first start
    rulings_file.py        the encoding of rulings, and the file that has them
    standing.py            whether the sender of a waiting message has been revoked
    inventory_file.py      the file of known machines and invitations
    propagation.py         ``Reach``: the machines on which a decision has taken effect
    tokens.py              tokens for clients of the gateway, which are not nodes
    credentials.py         recognizes the credentials of other services in HTTP messages, and masks them
    encryption_at_rest.py  encrypts the files of a machine
    backup_file.py         the format of a backup
    redo_files.py          the format of the redo log of shared state
    protocol/              the rules of certificates and rulings, without I/O
    crypto/                keys, signatures, handshakes and sealed data
    ca/                    the certificate authority: invitations, enrolment, revocation
    policy/                authorization: who may do what
    auditing/              the tamper-evident audit log
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zmesh.security.api import *
else:

    def __getattr__(name: str) -> object:
        """Import the public API, and with it the cryptography libraries, when a name is first used."""
        if name.startswith("__") and name != "__all__":
            raise AttributeError(f"module 'zmesh.security' has no attribute {name!r}")
        api = import_module("zmesh.security.api")
        globals().update({each: getattr(api, each) for each in api.__all__}, __all__=api.__all__)
        if name not in globals():
            raise AttributeError(f"module 'zmesh.security' has no attribute {name!r}")
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted({*globals(), *__getattr__("__all__")})
