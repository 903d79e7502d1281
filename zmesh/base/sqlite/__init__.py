"""Data that outlives the process, in SQLite files: durable messages, the weak store and the strong one."""
