"""All public names of ``zmesh.security``."""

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
    StatementSigner,
    VerifiedCertificate,
    Verifier,
    make_request,
    open_answer,
    parse_join_string,
)
from zmesh.security.keys import NodeKeys, fingerprint_of
from zmesh.security.keystore import RENEW_AHEAD_MS, IdentityLock, Keystore, RunningNode, StateFiles, default_node_name
from zmesh.security.pairing import parse_code
from zmesh.security.policy.file import PolicyError, PolicyProblem, read_policy
from zmesh.security.policy.rules import Act, Grant, Party, Policy
from zmesh.security.policy.sentences import PolicyAnswer, PolicySentence, ask_policy, is_named, parse_sentence
from zmesh.security.sealing import Unsealed
from zmesh.security.tokens import Token, Tokens

# Names of the first release.
BroadcastSeal = BroadcastSigner
Claim = IdentityLock
Enrolled = Enrolment
NodeNotary = StatementSigner

__all__ = [
    "RENEW_AHEAD_MS",
    "Act",
    "Administration",
    "AuditEntry",
    "AuditEvent",
    "AuditFiles",
    "AuditFindings",
    "AuditProblem",
    "AuditQuery",
    "AuditVerdict",
    "Authority",
    "BroadcastSeal",
    "BroadcastSigner",
    "CertificateRefused",
    "Claim",
    "EnrolAnswer",
    "EnrolRequest",
    "Enrolled",
    "Enrolment",
    "Grant",
    "Identity",
    "IdentityLock",
    "Invitation",
    "Keystore",
    "NodeKeys",
    "NodeNotary",
    "NodePolicy",
    "Outcome",
    "Party",
    "Policy",
    "PolicyAnswer",
    "PolicyError",
    "PolicyProblem",
    "PolicySentence",
    "PolicyStatus",
    "Refusal",
    "RefusalReason",
    "Ruling",
    "RunningNode",
    "Standing",
    "StateFiles",
    "StatementSigner",
    "Token",
    "Tokens",
    "UnknownNode",
    "Unsealed",
    "VerifiedCertificate",
    "Verifier",
    "acting_user",
    "ask_policy",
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
]
