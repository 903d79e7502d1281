"""Starts and stops the programs of up to three machines in a seeded order, and checks that their data lasts.

Run: ``python -m tests.crashes restarts --seed 1``.

The programs use keys at every consistency level, CRDTs, retained values, a lock, durable messages and durable queue
groups. While each machine runs a node, no operation may fail, and the first read must return what was confirmed. Each
message must be handled once, and in order. After a kill, recovery may take time, and messages may repeat.

A seed has the same steps with real processes and with ``--simulated``, but only the simulator repeats their timing.
Several real machines are network namespaces, which need root.

With ``--simulated --traffic``, programs and whole machines stop gracefully while every kind of message is being sent.
No message may be lost, repeated or reordered, QUORUM must keep working, and nothing may log a warning. With
``--small`` too, a seed stops or kills one worker with slow handlers, a backlog or a background task, and replaces it.
"""
