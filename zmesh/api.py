"""The public names of ``zmesh``."""

from typing import TYPE_CHECKING

from zmesh.blocking.client import BlockingClient, connect
from zmesh.blocking.remotes import BlockingJob, BlockingNamedRemote, BlockingRemote, BlockingRemoteStream
from zmesh.config import NetworkConfig, Timings
from zmesh.coordinator.coordinator import Unfinished
from zmesh.coordinator.dial_check import DialCheck
from zmesh.coordinator.pairing import JoinRequest, NearbyMesh
from zmesh.core.life import Loss, LossCause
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
    UnknownAgent,
    UnknownFunction,
    UnknownJob,
    UsageError,
    WrongJobState,
)
from zmesh.functions.calls import CallOptions, NamedCall, NamedRemote, Remote, RemoteStream
from zmesh.functions.encoding import pack, unpack
from zmesh.functions.marking import function
from zmesh.functions.signatures import FunctionInfo
from zmesh.incidents import Incident, IncidentKind
from zmesh.lazy import find
from zmesh.messaging.agent import Agent
from zmesh.messaging.delivery_status import Receipt
from zmesh.messaging.durable.messages import StoredDeadLetters, once
from zmesh.messaging.groups.retentions import Retention
from zmesh.messaging.handlers import resumable
from zmesh.messaging.requester import RequestOptions
from zmesh.messaging.requests import without_deadline
from zmesh.messaging.routing import RouteInfo
from zmesh.messaging.streams import Stream
from zmesh.messaging.why import Explanation, NodeAccount, why_in_journal
from zmesh.model import (
    AgentMessage,
    AgentNode,
    Capability,
    Choice,
    ConsistencyLevel,
    DistributedState,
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
from zmesh.network import AgentNetwork, Context
from zmesh.node import AuthorityMember, NetworkInfo
from zmesh.process.loop import event_loop_name, run
from zmesh.registry.health import HealthCheck
from zmesh.registry.registry import Registry, RegistryEvent, RegistryEventKind, RegistryView
from zmesh.statistics import Durations, NodeActivity, Statistics
from zmesh.storage.files import JournalLoss
from zmesh.storage.messages import DeadLetter
from zmesh.version import __version__
from zmesh.wire.data import Progress

if TYPE_CHECKING:
    from zmesh.coordinator.coordination import Coordination, Holder
    from zmesh.coordinator.keyed import KeyedAgents
    from zmesh.coordinator.keyed_runner import KeyedAgent
    from zmesh.coordinator.singletons import Singleton
    from zmesh.core.strong import KeyValue
    from zmesh.functions.jobs.handle import Job
    from zmesh.functions.jobs.records import JobCounts, JobState, JobStatus, JobStep
    from zmesh.functions.jobs.service import Jobs
    from zmesh.state.backup import back_up_state, back_up_strong_state, restore_state, restore_strong_state
    from zmesh.state.state import State
    from zmesh.state.strong.store import (
        ElectedLeader,
        Election,
        Fence,
        Lock,
        StrongMember,
        StrongStatus,
        StrongValue,
        Transaction,
    )
    from zmesh.state.values import Counter, Document, Flag, MultiRegister, Register, Resolution, SharedMap, SharedSet
else:

    def __getattr__(name: str) -> object:
        """The names above, of shared state, coordination and jobs, are loaded late: see ``zmesh/state/late.py``."""
        if name not in __all__:
            raise AttributeError(f"module 'zmesh' has no attribute {name!r}")
        return find(name, _LATE_MODULES)


_LATE_MODULES = (
    "zmesh.core.strong",
    "zmesh.state.strong.store",
    "zmesh.state.values",
    "zmesh.state.state",
    "zmesh.state.backup",
    "zmesh.coordinator.singletons",
    "zmesh.coordinator.keyed_runner",
    "zmesh.coordinator.keyed",
    "zmesh.coordinator.coordination",
    "zmesh.functions.jobs.records",
    "zmesh.functions.jobs.handle",
    "zmesh.functions.jobs.service",
)

__all__ = [
    "AddressInUse",
    "Agent",
    "AgentExists",
    "AgentMessage",
    "AgentNetwork",
    "AgentNode",
    "AuthorityMember",
    "BacklogFull",
    "BlockingClient",
    "BlockingJob",
    "BlockingNamedRemote",
    "BlockingRemote",
    "BlockingRemoteStream",
    "CallOptions",
    "Capability",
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
    "Explanation",
    "Fence",
    "Flag",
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
    "JobCancelled",
    "JobCounts",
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
    "SharedMap",
    "SharedSet",
    "Singleton",
    "State",
    "Statistics",
    "StoredDeadLetters",
    "Stream",
    "StrongMember",
    "StrongStatus",
    "StrongValue",
    "Timings",
    "Transaction",
    "Unfinished",
    "UnknownAgent",
    "UnknownFunction",
    "UnknownJob",
    "UsageError",
    "WrongJobState",
    "__version__",
    "back_up_state",
    "back_up_strong_state",
    "connect",
    "event_loop_name",
    "function",
    "once",
    "pack",
    "restore_state",
    "restore_strong_state",
    "resumable",
    "run",
    "unpack",
    "why_in_journal",
    "without_deadline",
]
