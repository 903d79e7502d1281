"""Keys, signatures and encryption, built on libsodium (PyNaCl).

Each node has two key pairs: an X25519 pair (its *CURVE key*) that authenticates its connections, and an Ed25519 pair
that signs. A certificate binds both to the node's name. This package does the encoding and the cryptography; the
validity rules for certificates are in ``zmesh.security.protocol``.

    keys.py              key pairs and fingerprints, and the private files and locks of the key directory
    certificates.py      encodes, signs and verifies certificate chains; signs membership statements and broadcasts
    handshake.py         mutual authentication for TLS, Unix sockets and relays, as CURVE does it for ZeroMQ
    tls_certificates.py  X.509 certificates for TLS between nodes (throwaway), and for browsers
    pairing_code.py      admits a machine by a six-digit code (SPAKE2)
    sealing.py           end-to-end encryption of messages and values for chosen nodes
    session_keys.py      one sealed key for many messages to the same agent
"""
