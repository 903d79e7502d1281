"""``zmesh-node --workers N``: a supervisor, and the worker processes that run the user's code.

The supervisor is the node of ``zmesh-node`` itself. It imports no user code, so its port, Raft replica, gateway and
clients survive every crash and deployment. Each worker is a node of its own, which never votes. Workers are forked from
a fork server that has imported zmesh, but no user code: they start quickly, and still load the latest source.

- ``supervisor``: restarts the workers with backoff, and replaces them when they are unhealthy, or on SIGHUP.
- ``pool``: starts, stops and drains the worker processes.
- ``names``: the names and the settings of workers.
- ``handover``: moves the subscriptions of the only worker to its successor.
- ``process``: the supervisor's handles of the fork server and of one worker.
- ``channel``: the messages between the supervisor and a worker.
- ``fork_server``: the program that forks workers, and reports their exits.
- ``worker``: the program of a worker.
- ``heartbeat`` and ``monitor``: the worker's and the supervisor's side of hang detection.
- ``abandoned_threads``: finds the threads of cancelled calls and jobs that keep other work waiting.
- ``reloader``: watches the source files for ``--reload``, and follows a symbolic link to the current release.
"""
