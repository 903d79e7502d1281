"""ZeroMQ's reliable patterns, for programs without a mesh. docs/patterns/README.md says which pattern is for what.

Each pattern is a small protocol on plain ZeroMQ sockets, and most come from the ZeroMQ Guide. A pattern's module has
the protocol as a state machine without I/O, and thin public classes that run it. The asyncio classes have the prefix
``Async``. Read ``machine`` first, and then ``lazy_pirate`` as the simplest example.

- ``machine``: the base of all state machines, and the drivers that run them on sockets.
- ``lazy_pirate``: a client that retries when no reply comes.
- ``paranoid_pirate``: workers behind a queue, with heartbeats in both directions.
- ``majordomo``: named services behind a broker.
- ``titanic``: requests that wait on disk until a service can answer them.
- ``freelance``: a client with several servers and no broker.
- ``binary_star``: an active server and a standby that takes over.
- ``shared_client``: one client for many threads, with many requests in flight.
- ``pipeline``: tasks fanned out to workers, and their results as they come.
- ``transfer``: large data in chunks, with credit-based flow control.
- ``hub``: two-way messages between a hub and its named peers, with heartbeats.
- ``plain_publisher``: a publisher for any SUB socket, which can wait for its subscribers.
- ``plain_subscriber``: a subscriber for any PUB socket, with a bounded buffer.
- ``gap_detection``: numbered messages, so that subscribers notice what they miss.
- ``last_value``: a cache that gives late subscribers the last message of each topic.
- ``clone``: a key-value map that is replicated to every client.
- ``suicidal_snail``: a subscriber that stops when it falls too far behind.
- ``black_box``: one subscriber that distributes its messages to several workers.
- ``proxy``: a fixed address between changing clients and servers, or publishers and subscribers.
- ``espresso``: a publish-subscribe proxy that lets you observe its traffic.
- ``ironhouse``: CURVE encryption and authentication.
- ``peers``: waiting until the peers of a plain socket are connected or have subscribed.

The directory is ``patterns/`` at the top of the repository, and can only be imported as ``zmesh.patterns``: it must not
shadow a ``patterns`` module of the user's.
"""

if not __name__.startswith("zmesh."):
    raise ImportError("import zmesh.patterns instead: this directory is a part of zmesh, not a package by itself")

from typing import TYPE_CHECKING

from zmesh.base.lazy import load as _load
from zmesh.errors import (
    AddressInUse,
    ConfigurationError,
    HandlerFailed,
    JournalError,
    KeystoreError,
    MessageTooLarge,
    NetworkError,
    PeerError,
    PeerLost,
    Refused,
    RequestTimeout,
    UsageError,
)

if TYPE_CHECKING:
    from zmesh.patterns.binary_star import (
        AsyncBinaryStarClient,
        AsyncBinaryStarServer,
        BinaryStarClient,
        BinaryStarServer,
    )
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
    from zmesh.patterns.hub import AsyncHub, AsyncHubPeer, Hub, HubPeer, PeerJoined, PeerLeft, PeerMessage, PeerSilent
    from zmesh.patterns.ironhouse import AsyncIronhouseDoor, Certificate, IronhouseDoor, RefusedConnection, Visitor
    from zmesh.patterns.last_value import AsyncLastValueCache, LastValueCache
    from zmesh.patterns.lazy_pirate import AsyncLazyPirateClient, LazyPirateClient
    from zmesh.patterns.machine.codec import Json
    from zmesh.patterns.machine.settings import Pulse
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
    from zmesh.patterns.plain_publisher import AsyncPlainPublisher, PlainPublisher
    from zmesh.patterns.plain_subscriber import AsyncPlainSubscriber, PlainSubscriber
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
else:
    # This table repeats the imports above, so that a program loads only the patterns that it uses.
    _NAMES_BY_MODULE = {
        "binary_star": "AsyncBinaryStarClient AsyncBinaryStarServer BinaryStarClient BinaryStarServer",
        "black_box": "AsyncBlackBoxReader BlackBoxReader",
        "clone": "AsyncCloneClient AsyncCloneServer Changed CloneClient CloneServer",
        "espresso": "AsyncEspressoProxy EspressoProxy",
        "freelance": "AsyncFreelanceClient AsyncFreelanceServer FreelanceClient FreelanceServer",
        "gap_detection": "AsyncNumberedPublisher AsyncNumberedSubscriber Missed NumberedPublisher NumberedSubscriber "
        "Published",
        "hub": "AsyncHub AsyncHubPeer Hub HubPeer PeerJoined PeerLeft PeerMessage PeerSilent",
        "ironhouse": "AsyncIronhouseDoor Certificate IronhouseDoor RefusedConnection Visitor",
        "last_value": "AsyncLastValueCache LastValueCache",
        "lazy_pirate": "AsyncLazyPirateClient LazyPirateClient",
        "machine.codec": "Json",
        "machine.settings": "Pulse",
        "majordomo": "AsyncMajordomoBroker AsyncMajordomoClient AsyncMajordomoWorker MajordomoBroker MajordomoClient "
        "MajordomoWorker",
        "paranoid_pirate": "AsyncParanoidPirateQueue AsyncParanoidPirateWorker Limits ParanoidPirateQueue "
        "ParanoidPirateWorker QueueStatistics",
        "peers": "AsyncConnectedPeers AsyncSubscriptions ConnectedPeers Subscriptions",
        "pipeline": "AsyncPipeline Pipeline",
        "plain_publisher": "AsyncPlainPublisher PlainPublisher",
        "plain_subscriber": "AsyncPlainSubscriber PlainSubscriber",
        "proxy": "AsyncPublicationProxy AsyncRequestProxy PublicationCounters PublicationProxy RequestCounters "
        "RequestProxy",
        "shared_client": "AsyncSharedClient SharedClient",
        "suicidal_snail": "AsyncSnailPublisher AsyncSnailSubscriber SnailPublisher SnailSubscriber TooSlow",
        "titanic": "AsyncTitanicClient AsyncTitanicServer TitanicClient TitanicServer",
        "transfer": "AsyncTransferClient AsyncTransferServer TransferClient TransferServer Window",
    }

    def __getattr__(name: str) -> object:
        """Import a public name or a pattern's module on first use."""
        for module, names in _NAMES_BY_MODULE.items():
            if name in names.split():
                globals()[name] = getattr(_load(f"{__name__}.{module}"), name)
                return globals()[name]
            if name == module.partition(".")[0]:
                return _load(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "AddressInUse",
    "AsyncBinaryStarClient",
    "AsyncBinaryStarServer",
    "AsyncBlackBoxReader",
    "AsyncCloneClient",
    "AsyncCloneServer",
    "AsyncConnectedPeers",
    "AsyncEspressoProxy",
    "AsyncFreelanceClient",
    "AsyncFreelanceServer",
    "AsyncHub",
    "AsyncHubPeer",
    "AsyncIronhouseDoor",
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
    "AsyncPlainPublisher",
    "AsyncPlainSubscriber",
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
    "ConfigurationError",
    "ConnectedPeers",
    "EspressoProxy",
    "FreelanceClient",
    "FreelanceServer",
    "HandlerFailed",
    "Hub",
    "HubPeer",
    "IronhouseDoor",
    "JournalError",
    "Json",
    "KeystoreError",
    "LastValueCache",
    "LazyPirateClient",
    "Limits",
    "MajordomoBroker",
    "MajordomoClient",
    "MajordomoWorker",
    "MessageTooLarge",
    "Missed",
    "NetworkError",
    "NumberedPublisher",
    "NumberedSubscriber",
    "ParanoidPirateQueue",
    "ParanoidPirateWorker",
    "PeerError",
    "PeerJoined",
    "PeerLeft",
    "PeerLost",
    "PeerMessage",
    "PeerSilent",
    "Pipeline",
    "PlainPublisher",
    "PlainSubscriber",
    "PublicationCounters",
    "PublicationProxy",
    "Published",
    "Pulse",
    "QueueStatistics",
    "Refused",
    "RefusedConnection",
    "RequestCounters",
    "RequestProxy",
    "RequestTimeout",
    "SharedClient",
    "SnailPublisher",
    "SnailSubscriber",
    "Subscriptions",
    "TitanicClient",
    "TitanicServer",
    "TooSlow",
    "TransferClient",
    "TransferServer",
    "UsageError",
    "Visitor",
    "Window",
]
