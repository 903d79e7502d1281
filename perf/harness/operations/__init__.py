"""The cases and processes of ``survey.py``.

case.py       ``Case``, and what all cases share
messages.py   the cases for messages, calls and streams
topics.py     for topics
state.py      for shared state, locks and actors
values.py     for serialization
agents.py     for the registry
side.py       a child process, which runs the cases
gateway.py    its clients of the gateway
systems.py    starts the processes of zmesh, NATS and Redis, and measures them
"""
