"""The Windows implementation of ``zmesh.base.system``. ``posix.py`` documents the functions that both systems have.

These modules call the Windows API, and can be imported only on Windows:

    api.py             the system libraries, and their errors
    files.py           private files, locks and durable renames
    security.py        the current user, and the security descriptors of files
    sockets.py         polling, listeners, and private sockets
    processes.py       job objects, and a substitute for ``exec``
    console.py         standard input and output

These are plain Python, so their tests run on every system:

    access_lists.py    decides whether an access control list lets other users in
    names.py           file names that Windows reserves or cannot tell apart
    loopback.py        the handshake by which both ends of a private socket prove who they are
    socket_watcher.py  ``add_reader`` and ``add_writer`` for the default event loop
    missing.py         the features that Windows lacks
"""
