"""Paranoid Pirate: workers behind a queue, with heartbeats both ways (docs/patterns/paranoid-pirate.md).

The queue hands each request to the worker that has waited longest, and to another one if that worker is lost. Clients
are ``LazyPirateClient``s or plain REQ sockets. (rfc.zeromq.org/spec/6, 6/PPP.)

Majordomo differs only in its named services and its wire format. The worker and the queue in this package therefore
support services, and leave the wire format to a ``WorkerCodec``.

- ``handles``: the public classes.
- ``messages``: the commands between a queue and its workers.
- ``queue_machine``: the queue's state machine, its limits and its statistics.
- ``worker_machine``: a worker's state machine.
"""

from zmesh.patterns.paranoid_pirate.handles import (
    MAX_UNSENT_PARTS_BYTES,
    AsyncParanoidPirateQueue,
    AsyncParanoidPirateWorker,
    AsyncWorkerHandle,
    BlockingWorkerHandle,
    ParanoidPirateQueue,
    ParanoidPirateWorker,
    QueueHandle,
    WorkerHandle,
)
from zmesh.patterns.paranoid_pirate.messages import (
    CLIENTS,
    QUEUE,
    WORKERS,
    ParanoidPirateCodec,
    WorkerCodec,
    WorkerCommand,
    WorkerMessage,
)
from zmesh.patterns.paranoid_pirate.queue_machine import (
    REGISTERED_WORKER_STATES,
    Limits,
    ParanoidPirateMachine,
    QueuedRequest,
    QueueMachine,
    QueueStatistics,
    ServiceQueue,
    WorkerQueueMachine,
)
from zmesh.patterns.paranoid_pirate.worker_machine import WORKER_STATES, WorkerMachine

__all__ = [
    "CLIENTS",
    "MAX_UNSENT_PARTS_BYTES",
    "QUEUE",
    "REGISTERED_WORKER_STATES",
    "WORKERS",
    "WORKER_STATES",
    "AsyncParanoidPirateQueue",
    "AsyncParanoidPirateWorker",
    "AsyncWorkerHandle",
    "BlockingWorkerHandle",
    "Limits",
    "ParanoidPirateCodec",
    "ParanoidPirateMachine",
    "ParanoidPirateQueue",
    "ParanoidPirateWorker",
    "QueueHandle",
    "QueueMachine",
    "QueueStatistics",
    "QueuedRequest",
    "ServiceQueue",
    "WorkerCodec",
    "WorkerCommand",
    "WorkerHandle",
    "WorkerMachine",
    "WorkerMessage",
    "WorkerQueueMachine",
]
