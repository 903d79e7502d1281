"""ZeroMQ's reliable patterns, for programs without a mesh. docs/patterns/README.md says which pattern is for what.

The directory is ``patterns/`` at the top of the repository, and can only be imported as ``zmesh.patterns``: it must not
shadow a ``patterns`` module of the user's.
"""

if not __name__.startswith("zmesh."):
    raise ImportError("import zmesh.patterns instead: this directory is a part of zmesh, not a package by itself")

from zmesh.errors import Refused
from zmesh.patterns.binary_star import AsyncBinaryStarClient, AsyncBinaryStarServer, BinaryStarClient, BinaryStarServer
from zmesh.patterns.black_box import AsyncBlackBoxReader, BlackBoxReader
from zmesh.patterns.clone import AsyncCloneClient, AsyncCloneServer, Changed, CloneClient, CloneServer
from zmesh.patterns.espresso import AsyncEspressoProxy, EspressoProxy
from zmesh.patterns.freelance import AsyncFreelanceClient, AsyncFreelanceServer, FreelanceClient, FreelanceServer
from zmesh.patterns.gap_detection import (
    AsyncNumberedPublisher,
    AsyncNumberedSubscriber,
    Missed,
    NumberedPublisher,
    NumberedSubscriber,
    Published,
)
from zmesh.patterns.ironhouse import Certificate, IronhouseDoor, RefusedConnection, Visitor
from zmesh.patterns.last_value import AsyncLastValueCache, LastValueCache
from zmesh.patterns.lazy_pirate import AsyncLazyPirateClient, LazyPirateClient
from zmesh.patterns.machine import Pulse
from zmesh.patterns.majordomo import (
    AsyncMajordomoBroker,
    AsyncMajordomoClient,
    AsyncMajordomoWorker,
    MajordomoBroker,
    MajordomoClient,
    MajordomoWorker,
)
from zmesh.patterns.paranoid_pirate import (
    AsyncParanoidPirateQueue,
    AsyncParanoidPirateWorker,
    Limits,
    ParanoidPirateQueue,
    ParanoidPirateWorker,
    QueueStatistics,
)
from zmesh.patterns.peers import AsyncConnectedPeers, AsyncSubscriptions, ConnectedPeers, Subscriptions
from zmesh.patterns.pipeline import AsyncPipeline, Pipeline
from zmesh.patterns.proxy import (
    AsyncPublicationProxy,
    AsyncRequestProxy,
    PublicationCounters,
    PublicationProxy,
    RequestCounters,
    RequestProxy,
)
from zmesh.patterns.shared_client import AsyncSharedClient, SharedClient
from zmesh.patterns.suicidal_snail import (
    AsyncSnailPublisher,
    AsyncSnailSubscriber,
    SnailPublisher,
    SnailSubscriber,
    TooSlow,
)
from zmesh.patterns.titanic import AsyncTitanicClient, AsyncTitanicServer, TitanicClient, TitanicServer
from zmesh.patterns.transfer import (
    AsyncTransferClient,
    AsyncTransferServer,
    TransferClient,
    TransferServer,
    Window,
)

__all__ = [
    "AsyncBinaryStarClient",
    "AsyncBinaryStarServer",
    "AsyncBlackBoxReader",
    "AsyncCloneClient",
    "AsyncCloneServer",
    "AsyncConnectedPeers",
    "AsyncEspressoProxy",
    "AsyncFreelanceClient",
    "AsyncFreelanceServer",
    "AsyncLastValueCache",
    "AsyncLazyPirateClient",
    "AsyncMajordomoBroker",
    "AsyncMajordomoClient",
    "AsyncMajordomoWorker",
    "AsyncNumberedPublisher",
    "AsyncNumberedSubscriber",
    "AsyncParanoidPirateQueue",
    "AsyncParanoidPirateWorker",
    "AsyncPipeline",
    "AsyncPublicationProxy",
    "AsyncRequestProxy",
    "AsyncSharedClient",
    "AsyncSnailPublisher",
    "AsyncSnailSubscriber",
    "AsyncSubscriptions",
    "AsyncTitanicClient",
    "AsyncTitanicServer",
    "AsyncTransferClient",
    "AsyncTransferServer",
    "BinaryStarClient",
    "BinaryStarServer",
    "BlackBoxReader",
    "Certificate",
    "Changed",
    "CloneClient",
    "CloneServer",
    "ConnectedPeers",
    "EspressoProxy",
    "FreelanceClient",
    "FreelanceServer",
    "IronhouseDoor",
    "LastValueCache",
    "LazyPirateClient",
    "Limits",
    "MajordomoBroker",
    "MajordomoClient",
    "MajordomoWorker",
    "Missed",
    "NumberedPublisher",
    "NumberedSubscriber",
    "ParanoidPirateQueue",
    "ParanoidPirateWorker",
    "Pipeline",
    "PublicationCounters",
    "PublicationProxy",
    "Published",
    "Pulse",
    "QueueStatistics",
    "Refused",
    "RefusedConnection",
    "RequestCounters",
    "RequestProxy",
    "SharedClient",
    "SnailPublisher",
    "SnailSubscriber",
    "Subscriptions",
    "TitanicClient",
    "TitanicServer",
    "TooSlow",
    "TransferClient",
    "TransferServer",
    "Visitor",
    "Window",
]
