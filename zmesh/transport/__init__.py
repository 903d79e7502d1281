"""What carries frames between nodes: ZeroMQ, TLS, Unix sockets and shared memory, behind one ``Transports``."""
