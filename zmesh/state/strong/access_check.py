"""Checks requests to the Raft store against the mesh's access policy.

The replica that receives a request enforces the policy. The sending node runs the same check first, so that a forbidden
request fails without a round trip.

The policy speaks of *acts* on names, such as taking the lock NAME or calling the function NAME, but the store knows
only keys. Most of this module therefore translates an access to a key into the act that it stands for::

    key                                      reading needs    writing needs
    a user's KEY, its chunks, ~by/KEY        READ KEY         WRITE KEY
    ~job/FUNCTION/...                        ASK FUNCTION     ASK or OFFER FUNCTION (see ``_needs_of_job_key``)
    ~work/NAME/node, ~work/NAME/slot         ASK NAME         OFFER NAME
    other keys of NAME under ``LOCKS``       LOCK NAME        LOCK NAME
    keys under ``VOTERS_PREFIX``             nothing          ADMINISTER
    other internal keys                      nothing          ``PLACING``

``ASK`` is the permission to call a name, and ``OFFER`` the permission to serve it.

``AccessControl`` has the policy. Its ``enforced`` policy refuses requests, and its ``observed`` one is a dry run that
only reports them. Its ``enforced_or_observed`` is None if there is neither. A policy can also require that the values
of some keys are *sealed*, which means encrypted.

A command may be wrapped in a ``SessionCommand``, which makes it safe to retry. Only the inner command is checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from zmesh.base.model import RESERVED_KEYS
from zmesh.security.policy.enforcer import AccessControl, explain_unsealed
from zmesh.security.policy.rules import ANYTHING, Act, pattern_below
from zmesh.state.protocol.chunks import CHUNKS, JOBS, STATE_CHUNKS, owner_of
from zmesh.state.protocol.kv_codec import (
    GroupAction,
    ManageGroup,
    RenewLeases,
    StrongMessage,
    SubmitCommands,
    SubmitReads,
    WatchKeys,
)
from zmesh.state.protocol.kv_codec import decode_request as decode
from zmesh.state.protocol.kv_store import (
    Command,
    Compare,
    Delete,
    Get,
    Operation,
    Put,
    Range,
    RevokeLease,
    SessionCommand,
    Txn,
)
from zmesh.state.strong.voters import VOTERS_PREFIX

# This is the key prefix of singletons, periodic work and keyed agents.
WORK: Final = "~work/"
# These are the key prefixes of locks. The lock's name follows the prefix, as in "~lock/NAME/".
LOCKS: Final = ("~lock/", "~leader/", WORK)
# The locations of keyed agents are stored under "~work/NAME/node" and "~work/NAME/slot". This tuple lists the last
# segment of those prefixes. It includes "" to match a read of all of "~work/NAME/".
KEYED_TABLE: Final = ("", "node", "slot")
WRITER_PREFIX: Final = "~by/"  # "~by/KEY" names the writer of KEY.
# These name the keys of a job's data, as in "~job/FUNCTION/data/JOB_UID/arguments". A trailing space is followed by the
# id of a question or a step, or by a number.
JOB_ARGUMENTS = "arguments"
JOB_NOTICES = "notices "
JOB_ANSWER = "answer "
JOB_STEP = "step "
# A node that is allowed to call a function may write keys with these prefixes, under "~job/FUNCTION/".
# They hold the unfinished jobs, the id of the job that was last given an answer, the requests to cancel children, the
# ended and the retried jobs, and the queue's size.
CALLERS_KEYS: Final = ("live/job/", "live/bell", "live/cancel/", "ended/", "retried/", "count/")
# Callers may set a job's status only to queued or cancelled. These are the first bytes of those two statuses.
CALLERS_STATES: Final = (b"q", b"c")

# A permission that a request needs: an act, and the name or key that it applies to.
Need = tuple[Act, str]
# This is the permission to change where shared state is stored. Nodes that may read and write all keys have it.
PLACING: Final = (Act.WRITE, ANYTHING)


class StrongAccessCheck:
    """Applies the mesh's policy to the Raft store. Used on the event loop's thread.

    Each request is translated into the permissions that it *needs*, as (act, target) pairs. The policy must grant
    every one of them.
    """

    def __init__(self, own: str, access: AccessControl, keys_of: Callable[[int], Iterable[str]]) -> None:
        """Create the check for the node named ``own``. ``keys_of(lease)`` returns the keys attached to a lease."""
        self._own = own
        self._access = access
        self._keys_of = keys_of

    def check(self, txn: Txn) -> None:
        """Raise ``Refused`` unless the policy allows this node to run the transaction."""
        if self._access.enforced_or_observed is not None:
            for act, target in self._needs_to_check(self._own, needs_of(txn)):
                self._access.check(act, target)
            for put in puts_of(txn):
                self._access.check_sealed(put.key, put.value)

    def is_allowed(self, node_id: str, message: StrongMessage) -> bool | None:
        """Whether the policy allows a node's request. None means "not known yet": the node should retry."""
        if self._access.enforced_or_observed is None:
            return True
        for put in self._puts_to_check_for_encryption(message):
            if not self._access.may_write_value(node_id, put.key, put.value):
                return False
        if self._forges_caller(node_id, message):
            return False
        needs = self._needs_to_check(node_id, self._needs_of_message(message))
        verdicts = {self._access.may(node_id, *need) for need in needs}
        if False in verdicts:
            return False
        return None if None in verdicts else True

    def explain(self, node_id: str, message: StrongMessage) -> str:
        """Explain why a request was refused, usually by naming the first missing permission."""
        for put in self._puts_to_check_for_encryption(message):
            if not self._access.may_store_value(put.key, put.value):
                return explain_unsealed(put.key)
        if self._forges_caller(node_id, message):
            return f"the node {node_id} may only spawn jobs with itself as the caller"
        needs = self._needs_to_check(node_id, self._needs_of_message(message))
        missing = next(need for need in needs if not self._access.is_granted(node_id, *need))
        return self._access.explain(node_id, *missing)

    def renewable(self, node_id: str, message: RenewLeases) -> RenewLeases:
        """Return ``message`` with only the leases that the node is allowed to renew.

        After a policy change, a node may hold a lock or job that is now forbidden to it. That lease is left to expire,
        which gives the node time to stop. Revoking the lease would free a lock that is still in use.
        """
        if self._access.enforced_or_observed is None:
            return message
        return RenewLeases(message.request_id, [lease for lease in message.leases if self._may_renew(node_id, lease)])

    def _may_renew(self, node_id: str, lease: int) -> bool:
        held = dict.fromkeys(
            need
            for key in self._keys_of(lease)
            if key.startswith((*LOCKS, JOBS))
            for need in _needs_of_key(Act.WRITE, key)
        )
        if node_id == self._own:
            # ``may`` trusts this node, whereas ``may_this_node`` judges it as other nodes would.
            return all(self._access.may_this_node(*need) for need in held)
        # A node whose rights are not known yet (None) keeps its lease.
        return all(self._access.may(node_id, *need) is not False for need in held)

    def _forges_caller(self, node_id: str, message: StrongMessage) -> bool:
        """Whether a request forges a job's caller, by storing the job's arguments under another node's name."""
        if not isinstance(message, SubmitCommands) or self._access.enforced is None:
            return False
        for data in message.commands:
            # Avoid decoding a command that cannot contain a job's key.
            if JOBS.encode() not in data:
                continue
            command = decode(data)
            inner = command.command if isinstance(command, SessionCommand) else command
            if not isinstance(inner, Txn):
                continue
            for operation in (*inner.then, *inner.else_):
                if not isinstance(operation, Put):
                    continue
                if operation.key.startswith(JOBS) and data_name(operation.key) == JOB_ARGUMENTS:
                    caller, _ = caller_of(operation.value)
                    if caller != node_id:
                        return True
        return False

    def _needs_to_check(self, node_id: str, needs: Iterable[Need]) -> Iterator[Need]:
        """Yield the permissions in ``needs`` that must be checked against the policy, without duplicates.

        The Raft store skips two checks:

        - A node that may serve a name (``OFFER``) needs no permission to call it (``ASK``). This lets a host of keyed
          agents read where those agents run.
        - A node that may replicate state needs no permission to move shards (``PLACING``). Otherwise, a dry-run policy
          would report moves as violations, although the node would not attempt them once that policy is enforced.
        """
        for need in dict.fromkeys(needs):
            act, target = need
            if act is Act.ASK and self._access.is_granted(node_id, Act.OFFER, target):
                continue
            if need != PLACING:
                yield need
            elif not self._access.may_replicate_state(node_id):
                yield Act.READ, ANYTHING
                yield Act.WRITE, ANYTHING

    def _puts_to_check_for_encryption(self, message: StrongMessage) -> Iterator[Put]:
        """Yield the writes in ``message`` that must be checked for encryption, if any policy requires encryption."""
        policies = filter(None, (self._access.enforced, self._access.observed))
        if isinstance(message, SubmitCommands) and any(policy.sealed for policy in policies):
            for command in map(decode, message.commands):
                inner = command.command if isinstance(command, SessionCommand) else command
                if isinstance(inner, Txn):
                    yield from puts_of(inner)

    def _needs_of_message(self, message: StrongMessage) -> Iterator[Need]:
        if isinstance(message, SubmitCommands):
            for data in message.commands:
                yield from self._needs_of_command(decode(data))
        elif isinstance(message, SubmitReads):
            for data in message.reads:
                yield from self._needs_of_command(decode(data))
        elif isinstance(message, WatchKeys):
            yield from needs_of(Txn((), (Range(message.key) if message.is_prefix else Get(message.key),)))
        elif isinstance(message, ManageGroup) and message.action is not GroupAction.FOUND:
            # Any node may found (create) the store. Snapshots and transfers of leadership are for administrators.
            yield Act.ADMINISTER, ANYTHING

    def _needs_of_command(self, command: Command) -> Iterator[Need]:
        inner = command.command if isinstance(command, SessionCommand) else command
        if isinstance(inner, Txn):
            yield from needs_of(inner)
        elif isinstance(inner, RevokeLease):
            # Revoking a lease deletes the keys attached to it, so the node needs write access to each key.
            for key in self._keys_of(inner.lease):
                yield from _needs_of_key(Act.WRITE, key)


def puts_of(txn: Txn) -> Iterator[Put]:
    """Yield every ``Put`` that a transaction could make to a user's key.

    A large value is written in chunks. Only the first chunk is yielded, under the key of the whole value, because a
    sealed value is recognized by its first bytes.
    """
    for operation in (*txn.then, *txn.else_):
        if isinstance(operation, Put) and not operation.key.startswith(RESERVED_KEYS):
            yield operation
        elif isinstance(operation, Put) and operation.key.startswith(f"{STATE_CHUNKS}{CHUNKS}0/"):
            yield Put(owner_of(operation.key), operation.value)


def needs_of(txn: Txn) -> Iterator[Need]:
    """Yield the permissions that a transaction needs. A transaction may always read back its own writes."""
    yield from _needs_of_operations(txn.compares)
    yield from _needs_of_operations(txn.then)
    yield from _needs_of_operations(txn.else_)


def _needs_of_operations(operations: Iterable[Compare | Operation]) -> Iterator[Need]:
    written: set[str] = set()
    for operation in operations:
        if isinstance(operation, Put | Delete):
            written.add(operation.key)
            # A large value is stored in chunks. Changing a chunk needs the same permission as writing the value.
            if owner := owner_of(operation.key):
                yield from _needs_of_operations([Put(owner, b"")])
            elif isinstance(operation, Put) and operation.key.startswith(JOBS):
                yield from _needs_of_job_key(Act.WRITE, operation.key, operation)
            else:
                yield from _needs_of_key(Act.WRITE, operation.key)
        elif isinstance(operation, Range) and operation.prefix.startswith(STATE_CHUNKS):
            yield Act.READ, ANYTHING
        elif isinstance(operation, Range):
            yield from _needs_of_key(Act.READ, operation.prefix, is_prefix=True)
        elif operation.key not in written:
            yield from _needs_of_key(Act.READ, owner_of(operation.key) or operation.key)


def _needs_of_key(act: Act, key: str, *, is_prefix: bool = False) -> Iterator[Need]:
    """Yield the permission needed to access ``key``.

    With ``is_prefix``, the permission must cover all keys that start with ``key``. A policy cannot match part of a
    word, so the prefix "rooms/ha" needs access to all of "rooms/".
    """
    # The keys of jobs need a permission for their function. A prefix that can match the jobs of several functions, such
    # as "~job/re" or "~j", needs permission to read everything.
    spans_functions = is_prefix and "/" not in key.removeprefix(JOBS)
    if key.startswith(JOBS) and not spans_functions:
        yield from _needs_of_job_key(act, key)
        return
    if is_prefix and key and (key.startswith(JOBS) or JOBS.startswith(key)):
        yield Act.READ, ANYTHING
        return

    # Locks need a permission for their name. The locations of keyed agents are written by hosts, and read by callers.
    for lock_prefix in LOCKS:
        if key.startswith(lock_prefix):
            name, _, remainder = key.removeprefix(lock_prefix).partition("/")
            if lock_prefix == WORK and name and remainder.partition("/")[0] in KEYED_TABLE:
                needed_act = Act.OFFER if act is Act.WRITE else Act.ASK
                yield needed_act, name
            else:
                yield Act.LOCK, name or ANYTHING
            return

    if key.startswith(VOTERS_PREFIX) and act is Act.WRITE:
        yield Act.ADMINISTER, ANYTHING
        return

    # The record of a key's writer is treated like that key. Any node may read the remaining internal keys.
    subject = key.removeprefix(WRITER_PREFIX)
    if subject.startswith(RESERVED_KEYS):
        if act is Act.WRITE:
            yield PLACING
    elif is_prefix:
        yield act, pattern_below(subject)
    else:
        yield act, subject


def _needs_of_job_key(act: Act, key: str, put: Put | None = None) -> Iterator[Need]:
    """Yield the permission that is needed to access a job's key.

    Permission to call a function (``ASK``) covers what callers do with its jobs, such as spawning, reading and
    cancelling them. All other access needs permission to serve the function (``OFFER``).

    ``put`` is the operation if it stores a value. A ``WRITE`` without one deletes the key, or renews its lease.
    """
    name, _, remainder = key.removeprefix(JOBS).partition("/")
    if act is not Act.WRITE:
        # Keys under "~job//" have no name. They list the functions that have jobs, which the registry shows anyway.
        if name:
            yield Act.ASK, name
        return

    if not name:
        # A caller may add a function to that list, by writing an empty value to "~job//FUNCTION".
        is_open_to_callers = put is not None and not put.lease and put.value == b""
    elif put is None or put.lease:
        # A put with a lease counts as a deletion, because the key is deleted when the lease ends.
        is_open_to_callers = remainder.startswith(("live/job/", "live/cancel/", "ended/"))
    elif remainder.startswith("status/"):
        is_open_to_callers = put.value.startswith(CALLERS_STATES)
    else:
        data = data_name(key)
        is_callers_data = data == JOB_ARGUMENTS or data.startswith((JOB_ANSWER, JOB_NOTICES))
        is_open_to_callers = is_callers_data or remainder.startswith(CALLERS_KEYS)
    needed_act = Act.ASK if is_open_to_callers else Act.OFFER
    yield needed_act, name or remainder or ANYTHING


def data_name(key: str) -> str:
    """Return the part of a key after "~job/FUNCTION/data/JOB_UID/", or "" if the key has another form."""
    parts = key.split("/", 4)
    return parts[4] if len(parts) == 5 and parts[2] == "data" else ""


def from_caller(node_id: str, arguments: bytes) -> bytes:
    """Encode a job's arguments for storage, prefixed with the caller's node id."""
    return b"%s\n%s" % (node_id.encode(), arguments)


def caller_of(stored: bytes) -> tuple[str, bytes]:
    """Reverse ``from_caller``: return the caller's node id and the job's arguments."""
    node_id, _, arguments = stored.partition(b"\n")
    return node_id.decode(errors="replace"), arguments
