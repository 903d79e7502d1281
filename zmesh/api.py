"""The public names of ``zmesh``."""

from zmesh.config import NetworkConfig, Timings
from zmesh.coordinator.coordinator import Unfinished
from zmesh.coordinator.pairing import JoinRequest, NearbyMesh
from zmesh.core.life import Loss, LossCause
from zmesh.errors import (
    AddressInUse,
    AgentExists,
    ConcurrentWrites,
    ConfigurationError,
    HandlerFailed,
    InternalError,
    InvitationError,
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
    UsageError,
)
from zmesh.messaging.agent import Agent
from zmesh.messaging.delivery_status import Receipt
from zmesh.messaging.durable.messages import StoredDeadLetters, once
from zmesh.messaging.groups.publishing import Retention
from zmesh.messaging.handlers import resumable
from zmesh.messaging.requests import without_deadline
from zmesh.messaging.routing import RouteInfo
from zmesh.messaging.streams import RequestOptions, Stream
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
from zmesh.network import AgentNetwork
from zmesh.node import AuthorityMember, Incident, NetworkInfo
from zmesh.process.loop import event_loop_name, run
from zmesh.registry.health import HealthCheck
from zmesh.registry.registry import Registry, RegistryEvent, RegistryEventKind, RegistryView
from zmesh.state.backup import back_up_state, back_up_strong_state, restore_state, restore_strong_state
from zmesh.state.state import State
from zmesh.state.strong.store import Fence, StrongMember, StrongStatus
from zmesh.state.values import Counter, Flag, MultiRegister, Register, Resolution, SharedMap, SharedSet
from zmesh.statistics import Durations, NodeActivity, Statistics
from zmesh.storage.messages import DeadLetter
from zmesh.version import __version__
from zmesh.wire.data import Progress

__all__ = [
    "AddressInUse",
    "Agent",
    "AgentExists",
    "AgentMessage",
    "AgentNetwork",
    "AgentNode",
    "AuthorityMember",
    "Capability",
    "Choice",
    "ConcurrentWrites",
    "ConfigurationError",
    "ConsistencyLevel",
    "Counter",
    "DeadLetter",
    "DistributedState",
    "Durations",
    "Explanation",
    "Fence",
    "Flag",
    "HandlerFailed",
    "HealthCheck",
    "Incident",
    "InternalError",
    "InvitationError",
    "JoinRequest",
    "JournalError",
    "KeystoreError",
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
    "RequestOptions",
    "RequestTimeout",
    "Resolution",
    "Retention",
    "RouteInfo",
    "SharedMap",
    "SharedSet",
    "State",
    "Statistics",
    "StoredDeadLetters",
    "Stream",
    "StrongMember",
    "StrongStatus",
    "Timings",
    "Unfinished",
    "UnknownAgent",
    "UsageError",
    "__version__",
    "back_up_state",
    "back_up_strong_state",
    "event_loop_name",
    "once",
    "restore_state",
    "restore_strong_state",
    "resumable",
    "run",
    "why_in_journal",
    "without_deadline",
]
