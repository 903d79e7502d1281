"""The audit log: a tamper-evident record of who did what in the mesh.

Each machine appends to its own log. The entries form a hash chain, and other nodes regularly countersign its end. So
somebody who can write the files cannot change or truncate the log unnoticed. This package has the files and the
signatures; ``zmesh.node.admin`` decides what to record, and exchanges the signatures.

    log.py     the entries, the files, the thread that writes them, and queries
    verify.py  countersignatures, and the check of a whole log
    reset.py   an administrator's signed statement that a damaged log ends, and a new one begins
"""
