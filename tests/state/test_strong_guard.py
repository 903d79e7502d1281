"""What somebody must be allowed to do for a request to the strong store."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from zmesh.core.membership.messages import AgentRecord
from zmesh.core.strong import (
    Compare,
    CompareTarget,
    Delete,
    Get,
    GrantLease,
    Put,
    Range,
    Relation,
    RevokeLease,
    SessionCommand,
    Txn,
)
from zmesh.security.access import AccessControl
from zmesh.security.policy.file import read_policy
from zmesh.security.policy.rules import Act
from zmesh.state.strong.guard import PLACING, StrongGuard, needs_of
from zmesh.state.strong.store import enter
from zmesh.wire.strong import GroupAction, ManageGroup, SubmitCommands, WatchKeys, encode_command

READ, WRITE, LOCK = Act.READ, Act.WRITE, Act.LOCK
POLICY = read_policy(
    b"""
[hub]
nodes = ["hub"]
may.read = [">"]
may.write = [">"]

[phone]
nodes = ["phone"]
may.lock = ["washing"]
"""
)


@pytest.mark.parametrize(
    ("txn", "needs"),
    [
        (Txn((), (Get("a.b"),)), [(READ, "a.b")]),
        (Txn((), (Put("a.b", b""), Get("a.b"))), [(WRITE, "a.b")]),
        (Txn((), (Get("a.b"), Put("a.b", b""))), [(READ, "a.b"), (WRITE, "a.b")]),
        (Txn((), (), (Delete("a.b"),)), [(WRITE, "a.b")]),
        (Txn((Compare("a.b", CompareTarget.VERSION, Relation.EQUAL, 0),), ()), [(READ, "a.b")]),
        (Txn((), (Range("rooms.ki"),)), [(READ, "rooms.>")]),
        (Txn((), (Range("rooms/"),)), [(READ, "rooms/>")]),
        (Txn((), (Range(""),)), [(READ, ">")]),
        (Txn((), (Put("~by/a.b", b"7"),)), [(WRITE, "a.b")]),
        (Txn((), (Range("~lock/washing/"),)), [(LOCK, "washing")]),
        (Txn((), (Get("~leader/line/01"),)), [(LOCK, "line")]),
        (Txn((), (Range("~lock/"),)), [(LOCK, ">")]),
        (Txn((), (Get("~placement"),)), []),
        (Txn((), (Put("~placement", b""),)), [PLACING]),
        (Txn((), (Range("~work/scheduler/queue/"),)), [(LOCK, "scheduler")]),
        (Txn((), (Range("~work/account/"),)), [(Act.ASK, "account")]),
        (Txn((), (Put("~work/account/slot/7", b""),)), [(Act.OFFER, "account")]),
    ],
)
def test_needs(txn: Txn, needs: list[tuple[Act, str]]) -> None:
    assert list(needs_of(txn)) == needs


class Everybody:
    """A ``Directory`` in which each node is known, and has no agent."""

    def home_of(self, agent_id: int) -> str | None:
        return None

    def certificate_of(self, node_id: str) -> bytes | None:
        return b"certificate"

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        return {}


def guard() -> StrongGuard:
    access = AccessControl("hub", Everybody(), lambda node, certificate: ())
    access.install(POLICY)
    keys = {5: ["~lock/washing/05"], 6: ["~lock/doors/06"]}
    return StrongGuard("hub", access, lambda lease: keys[lease])


def submit(*commands: object) -> SubmitCommands:
    return SubmitCommands(1, [encode_command(command) for command in commands])


def test_one_command_that_is_not_allowed_stops_the_message() -> None:
    allowed, other = enter("~lock/washing/", 5), enter("~lock/doors/", 5)
    assert guard().is_allowed("phone", submit(GrantLease(1000), SessionCommand(5, 1, 1, allowed)))
    refused = submit(allowed, SessionCommand(5, 1, 1, other))
    assert guard().is_allowed("phone", refused) is False
    assert 'may.lock = ["doors"]' in guard().explain("phone", refused)


def test_nobody_ends_the_lease_of_a_lock_that_he_may_not_hold() -> None:
    assert guard().is_allowed("phone", submit(RevokeLease(5)))
    assert guard().is_allowed("phone", submit(RevokeLease(6))) is False


def test_watches_and_what_operators_do() -> None:
    assert guard().is_allowed("phone", WatchKeys(1, "doors.", True, 0)) is False
    assert guard().is_allowed("phone", ManageGroup(1, GroupAction.TRANSFER, "phone")) is False
    assert guard().is_allowed("phone", ManageGroup(1, GroupAction.FOUND))
