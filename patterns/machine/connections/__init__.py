"""Tracks the state of the connections behind a socket, which ZeroMQ does not expose.

pattern_socket.py  ``PatternSocket`` wraps one ZeroMQ socket, and uses the three modules below
traffic.py         detects a large message in transit, so that a slow link does not look like a dead peer
monitor.py         records the last fault of each connection, for timeout errors and for the log
backlog.py         limits the memory of messages that arrive while a synchronous program is busy with other work
"""
