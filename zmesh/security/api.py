"""All public names of ``zmesh.security``."""

from zmesh.core.membership.messages import AuthorityPart
from zmesh.core.rulings import Ruling, Standing
from zmesh.core.trust import CertificateRefused, RefusalReason
from zmesh.security.access import NodePolicy, PolicyStatus, Refusal
from zmesh.security.administration import Administration, Outcome, UnknownNode, key_label, revocations
from zmesh.security.audit import (
    AuditEntry,
    AuditEvent,
    AuditFiles,
    AuditFindings,
    AuditQuery,
    LineBox,
    LogEnd,
    acting_user,
    note_at_once,
)
from zmesh.security.audit_check import AuditProblem, AuditVerdict
from zmesh.security.certificates import (
    Authority,
    BroadcastSigner,
    EnrolAnswer,
    Enrolment,
    EnrolRequest,
    Identity,
    Invitation,
    IssuedCertificate,
    StatementSigner,
    VerifiedCertificate,
    Verifier,
    make_request,
    open_answer,
    parse_join_string,
)
from zmesh.security.encrypt import EncryptedFiles
from zmesh.security.inventory import Inventory, InventoryListing, InvitationStatus, Machine, warnings_about
from zmesh.security.keys import NodeKeys, fingerprint_of
from zmesh.security.keystore import (
    RENEW_AHEAD_MS,
    Claim,
    IdentityLock,
    Keystore,
    RunningNode,
    StateFiles,
    StoredNode,
    default_node_name,
)
from zmesh.security.pairing import parse_code
from zmesh.security.policy.changes import compare_policies
from zmesh.security.policy.file import PolicyError, PolicyProblem, read_policy
from zmesh.security.policy.order import PolicyOrder
from zmesh.security.policy.rules import Act, Actor, Grant, Party, Policy
from zmesh.security.policy.sentences import PolicyAnswer, PolicySentence, ask_policy, is_named, parse_sentence
from zmesh.security.reach import Reach, Unreached, some_of
from zmesh.security.rulings import Rulings
from zmesh.security.sealing import Unsealed
from zmesh.security.tls_certificates import WebAuthority
from zmesh.security.tokens import Token, Tokens

# Names of the first release.
BroadcastSeal = BroadcastSigner
Enrolled = Enrolment
NodeNotary = StatementSigner

__all__ = [
    "RENEW_AHEAD_MS",
    "Act",
    "Actor",
    "Administration",
    "AuditEntry",
    "AuditEvent",
    "AuditFiles",
    "AuditFindings",
    "AuditProblem",
    "AuditQuery",
    "AuditVerdict",
    "Authority",
    "AuthorityPart",
    "BroadcastSeal",
    "BroadcastSigner",
    "CertificateRefused",
    "Claim",
    "EncryptedFiles",
    "EnrolAnswer",
    "EnrolRequest",
    "Enrolled",
    "Enrolment",
    "Grant",
    "Identity",
    "IdentityLock",
    "Inventory",
    "InventoryListing",
    "Invitation",
    "InvitationStatus",
    "IssuedCertificate",
    "Keystore",
    "LineBox",
    "LogEnd",
    "Machine",
    "NodeKeys",
    "NodeNotary",
    "NodePolicy",
    "Outcome",
    "Party",
    "Policy",
    "PolicyAnswer",
    "PolicyError",
    "PolicyOrder",
    "PolicyProblem",
    "PolicySentence",
    "PolicyStatus",
    "Reach",
    "Refusal",
    "RefusalReason",
    "Ruling",
    "Rulings",
    "RunningNode",
    "Standing",
    "StateFiles",
    "StatementSigner",
    "StoredNode",
    "Token",
    "Tokens",
    "UnknownNode",
    "Unreached",
    "Unsealed",
    "VerifiedCertificate",
    "Verifier",
    "WebAuthority",
    "acting_user",
    "ask_policy",
    "compare_policies",
    "default_node_name",
    "fingerprint_of",
    "is_named",
    "key_label",
    "make_request",
    "note_at_once",
    "open_answer",
    "parse_code",
    "parse_join_string",
    "parse_sentence",
    "read_policy",
    "revocations",
    "some_of",
    "warnings_about",
]
