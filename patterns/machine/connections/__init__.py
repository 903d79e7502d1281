"""Tracks the state of the connections behind a socket, which ZeroMQ does not expose.

pattern_socket.py  ``PatternSocket`` wraps one ZeroMQ socket, and uses the modules below
traffic.py         detects a large message in transit, so that a slow link does not look like a dead peer
open_connections.py  lists the open connections, and tells which are congested
monitor.py         records the last fault of each connection, for timeout errors and for the log
stalls.py          tells a slow reader from an unreachable host, and decides when to close its connection
departures.py      finds the peers of a ROUTER whose connections have closed, without sending to them
losses.py          counts the queued messages that are lost with a connection
subscriber_queues.py  disconnects a subscriber that is too many bytes behind
closing.py         lets closing last while data moves
linger.py          reports the messages that are not sent before a socket closes
outages.py         reports the messages that a publisher loses while it reconnects
read_ahead.py      measures how far a proxy is behind its senders, and limits that
send_queues.py     limits the bytes in ZeroMQ's send queues
io_threads.py      waits until ZeroMQ's I/O threads have caught up
send_buffer.py     holds the parts of a streamed reply that exceed ZeroMQ's queue
backlog.py         limits the memory of messages that arrive while a synchronous program is busy with other work
"""
