"""The public names of ``zmesh``."""

from typing import TYPE_CHECKING

from zmesh.base.config import NetworkConfig, Timings
from zmesh.base.function_history import FunctionHistory
from zmesh.base.incidents import Incident, IncidentKind
from zmesh.base.lazy import find
from zmesh.base.model import (
    AgentMessage,
    AgentNode,
    Capability,
    CapabilityBacklog,
    Choice,
    ConsistencyLevel,
    DistributedState,
    Encoding,
    MeshStatus,
    MessagePriority,
    MessageState,
    MessageType,
    MissedMessages,
    MissingNode,
    NodeInfo,
    NodeStatus,
    Overflow,
)
from zmesh.base.process.loop import run
from zmesh.base.sqlite.files import JournalLoss
from zmesh.base.statistics import Durations, NodeActivity, Statistics
from zmesh.base.version import __version__
from zmesh.coordinator.drain import Unfinished
from zmesh.errors import (
    AddressInUse,
    AgentExists,
    BacklogFull,
    ConcurrentWrites,
    ConfigurationError,
    HandlerFailed,
    InternalError,
    InvalidArguments,
    InvitationError,
    JobCancelled,
    JournalError,
    KeystoreError,
    LockLost,
    MailboxFull,
    MessageFailed,
    MessageRefused,
    MessageTooLarge,
    MinorityPartition,
    NetworkError,
    NotJoined,
    PeerError,
    PeerLost,
    ProtocolViolation,
    Refused,
    RequestTimeout,
    StoreFull,
    UnknownAgent,
    UnknownFunction,
    UnknownJob,
    UsageError,
    WrongJobState,
    http_status,
)
from zmesh.messaging.agent import Agent
from zmesh.messaging.durable.idempotency import once
from zmesh.messaging.durable.tables import DeadLetter
from zmesh.messaging.explain import Explanation, NodeAccount
from zmesh.messaging.groups.retention import Retention
from zmesh.messaging.links.receipts import Receipt
from zmesh.messaging.mailboxes.handlers import resumable
from zmesh.messaging.pending_requests import without_deadline
from zmesh.messaging.protocol.loss_log import Loss, LossCause
from zmesh.messaging.protocol.progress import Progress
from zmesh.messaging.routes.router import RouteInfo
from zmesh.messaging.rpc.requester import RequestOptions
from zmesh.messaging.rpc.streams import Stream
from zmesh.node.admin.connectivity import DialCheck
from zmesh.node.admin.pairing import JoinRequest, NearbyMesh
from zmesh.node.admin.recovery import StoreRecovery
from zmesh.node.administrator import AuthorityMember
from zmesh.node.assembly import NetworkInfo
from zmesh.node.network import AgentNetwork
from zmesh.registry.events import RegistryEvent, RegistryEventKind, RegistryView
from zmesh.registry.health import HealthCheck
from zmesh.registry.registry import Registry
from zmesh.serialization.encoding import pack, unpack
from zmesh.topics.decorator import subscriber
from zmesh.topics.topic import Event, Subscription, Topic

if TYPE_CHECKING:
    from zmesh.client.areas.agents import AsyncRegistry, BlockingRegistry
    from zmesh.client.areas.blocking_state import (
        BlockingCounter,
        BlockingFlag,
        BlockingLock,
        BlockingLocks,
        BlockingMultiRegister,
        BlockingRegister,
        BlockingSharedKey,
        BlockingSharedMap,
        BlockingSharedSet,
        BlockingSharedState,
        BlockingStrongValue,
        BlockingTransaction,
    )
    from zmesh.client.async_client import AsyncClient
    from zmesh.client.blocking import BlockingClient, connect
    from zmesh.client.blocking_jobs import BlockingJobs
    from zmesh.client.blocking_remotes import BlockingJob, BlockingNamedRemote, BlockingRemote, BlockingRemoteStream
    from zmesh.client.topics.blocking import BlockingSubscription, BlockingTopic
    from zmesh.coordinator.coordination import Coordination, Holder
    from zmesh.coordinator.keyed.client import KeyedAgents
    from zmesh.coordinator.keyed.runner import KeyedAgent
    from zmesh.coordinator.singletons import Singleton
    from zmesh.functions.callee import CallOptions
    from zmesh.functions.decorator import actor, function, lifespan
    from zmesh.functions.jobs.handle import Job, Jobs
    from zmesh.functions.jobs.status import (
        JobAttempt,
        JobCounts,
        JobLogRecord,
        JobOutput,
        JobSchedule,
        JobState,
        JobStatus,
        JobStep,
    )
    from zmesh.functions.jobs.wrappers.functions import as_step
    from zmesh.functions.jobs.wrappers.http import step_transport
    from zmesh.functions.middleware import CallInfo, middleware
    from zmesh.functions.remote import NamedCall, NamedRemote, Remote, RemoteStream
    from zmesh.functions.signatures import FunctionInfo
    from zmesh.node.context import Context, StepCaller
    from zmesh.state.api.crdts import Counter, Flag, MultiRegister, Register, SharedMap, SharedSet
    from zmesh.state.api.locks import Lock, Locks
    from zmesh.state.api.shared_state import SharedKey, SharedState
    from zmesh.state.api.strong_keys import Fence, StrongValue, Transaction
    from zmesh.state.backup import back_up_state, back_up_strong_state, restore_state, restore_strong_state
    from zmesh.state.budget import StoreUsage
    from zmesh.state.documents import Document
    from zmesh.state.protocol.kv_store import KeyValue
    from zmesh.state.state import State
    from zmesh.state.strong.locks import ElectedLeader, Election
    from zmesh.state.strong.store import StrongMember, StrongStatus
    from zmesh.state.versioned import Resolution
else:

    def __getattr__(name: str) -> object:
        """Import the names for shared state, coordination, clients and functions on first use."""
        if name not in __all__:
            raise AttributeError(f"module 'zmesh' has no attribute {name!r}")
        return find(name, _LATE_MODULES)


# ``__getattr__`` imports these modules one after the other, until it finds the requested name.
# A module also supplies the public names that it imports, so not every module above is listed.
_LATE_MODULES = (
    "zmesh.state.protocol.kv_store",
    "zmesh.state.api.shared_state",
    "zmesh.state.api.locks",
    "zmesh.state.strong.locks",
    "zmesh.state.strong.store",
    "zmesh.state.versioned",
    "zmesh.state.documents",
    "zmesh.state.state",
    "zmesh.state.backup",
    "zmesh.client.areas.blocking_state",
    "zmesh.coordinator.singletons",
    "zmesh.coordinator.keyed.runner",
    "zmesh.coordinator.keyed.client",
    "zmesh.coordinator.coordination",
    "zmesh.client.areas.agents",
    "zmesh.client.async_client",
    "zmesh.client.blocking",
    "zmesh.client.topics.blocking",
    "zmesh.functions.decorator",
    "zmesh.functions.middleware",
    "zmesh.functions.remote",
    "zmesh.node.context",
    "zmesh.client.blocking_remotes",
    "zmesh.client.blocking_jobs",
    "zmesh.functions.jobs.status",
    "zmesh.functions.jobs.wrappers.functions",
    "zmesh.functions.jobs.wrappers.http",
)

AgentNetworkManager = AgentNetwork
"""Another name for ``AgentNetwork``."""

__all__ = [
    "AddressInUse",
    "Agent",
    "AgentExists",
    "AgentMessage",
    "AgentNetwork",
    "AgentNetworkManager",
    "AgentNode",
    "AsyncClient",
    "AsyncRegistry",
    "AuthorityMember",
    "BacklogFull",
    "BlockingClient",
    "BlockingCounter",
    "BlockingFlag",
    "BlockingJob",
    "BlockingJobs",
    "BlockingLock",
    "BlockingLocks",
    "BlockingMultiRegister",
    "BlockingNamedRemote",
    "BlockingRegister",
    "BlockingRegistry",
    "BlockingRemote",
    "BlockingRemoteStream",
    "BlockingSharedKey",
    "BlockingSharedMap",
    "BlockingSharedSet",
    "BlockingSharedState",
    "BlockingStrongValue",
    "BlockingSubscription",
    "BlockingTopic",
    "BlockingTransaction",
    "CallInfo",
    "CallOptions",
    "Capability",
    "CapabilityBacklog",
    "Choice",
    "ConcurrentWrites",
    "ConfigurationError",
    "ConsistencyLevel",
    "Context",
    "Coordination",
    "Counter",
    "DeadLetter",
    "DialCheck",
    "DistributedState",
    "Document",
    "Durations",
    "ElectedLeader",
    "Election",
    "Encoding",
    "Event",
    "Explanation",
    "Fence",
    "Flag",
    "FunctionHistory",
    "FunctionInfo",
    "HandlerFailed",
    "HealthCheck",
    "Holder",
    "Incident",
    "IncidentKind",
    "InternalError",
    "InvalidArguments",
    "InvitationError",
    "Job",
    "JobAttempt",
    "JobCancelled",
    "JobCounts",
    "JobLogRecord",
    "JobOutput",
    "JobSchedule",
    "JobState",
    "JobStatus",
    "JobStep",
    "Jobs",
    "JoinRequest",
    "JournalError",
    "JournalLoss",
    "KeyValue",
    "KeyedAgent",
    "KeyedAgents",
    "KeystoreError",
    "Lock",
    "LockLost",
    "Locks",
    "Loss",
    "LossCause",
    "MailboxFull",
    "MeshStatus",
    "MessageFailed",
    "MessagePriority",
    "MessageRefused",
    "MessageState",
    "MessageTooLarge",
    "MessageType",
    "MinorityPartition",
    "MissedMessages",
    "MissingNode",
    "MultiRegister",
    "NamedCall",
    "NamedRemote",
    "NearbyMesh",
    "NetworkConfig",
    "NetworkError",
    "NetworkInfo",
    "NodeAccount",
    "NodeActivity",
    "NodeInfo",
    "NodeStatus",
    "NotJoined",
    "Overflow",
    "PeerError",
    "PeerLost",
    "Progress",
    "ProtocolViolation",
    "Receipt",
    "Refused",
    "Register",
    "Registry",
    "RegistryEvent",
    "RegistryEventKind",
    "RegistryView",
    "Remote",
    "RemoteStream",
    "RequestOptions",
    "RequestTimeout",
    "Resolution",
    "Retention",
    "RouteInfo",
    "SharedKey",
    "SharedMap",
    "SharedSet",
    "SharedState",
    "Singleton",
    "State",
    "Statistics",
    "StepCaller",
    "StoreFull",
    "StoreRecovery",
    "StoreUsage",
    "Stream",
    "StrongMember",
    "StrongStatus",
    "StrongValue",
    "Subscription",
    "Timings",
    "Topic",
    "Transaction",
    "Unfinished",
    "UnknownAgent",
    "UnknownFunction",
    "UnknownJob",
    "UsageError",
    "WrongJobState",
    "__version__",
    "actor",
    "as_step",
    "back_up_state",
    "back_up_strong_state",
    "connect",
    "function",
    "http_status",
    "lifespan",
    "middleware",
    "once",
    "pack",
    "restore_state",
    "restore_strong_state",
    "resumable",
    "run",
    "step_transport",
    "subscriber",
    "unpack",
    "without_deadline",
]
