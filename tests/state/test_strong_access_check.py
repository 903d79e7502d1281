"""What somebody must be allowed to do for a request to the Raft store."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from zmesh.base.records import AgentRecord
from zmesh.errors import Refused
from zmesh.security.crypto.sealing import MAGIC
from zmesh.security.policy.enforcer import AccessControl
from zmesh.security.policy.parser import read_policy
from zmesh.security.policy.rules import Act
from zmesh.state.protocol.kv_codec import (
    GroupAction,
    ManageGroup,
    RenewLeases,
    SubmitCommands,
    SubmitReads,
    WatchKeys,
    encode_command,
)
from zmesh.state.protocol.kv_store import (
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
from zmesh.state.strong.access_check import PLACING, StrongAccessCheck, needs_of
from zmesh.state.strong.locks import enter

READ = Act.READ
WRITE = Act.WRITE
LOCK = Act.LOCK
POLICY = read_policy(
    b"""
must-be-sealed = ["secrets.>"]

[hub]
nodes = ["hub"]
may.read = [">"]
may.write = [">"]

[phone]
nodes = ["phone"]
may.lock = ["washing"]
may.read = ["rooms.hall"]

[sensor]
nodes = ["sensor"]
may.write = [">"]
may.offer = ["account"]
"""
)


@pytest.mark.parametrize(
    ("txn", "needs"),
    [
        (Txn((), (Get("a.b"),)), [(READ, "a.b")]),
        (Txn((), (Put("a.b", b""), Get("a.b"))), [(WRITE, "a.b")]),
        (Txn((), (Get("a.b"), Put("a.b", b""))), [(READ, "a.b"), (WRITE, "a.b")]),
        (Txn((), (Put("a.b", b""),), (Get("a.b"),)), [(WRITE, "a.b"), (READ, "a.b")]),
        (Txn((), (Put("a.b", b""), Get("a.c"))), [(WRITE, "a.b"), (READ, "a.c")]),
        (Txn((), (), (Delete("a.b"),)), [(WRITE, "a.b")]),
        (Txn((Compare("a.b", CompareTarget.VERSION, Relation.EQUAL, 0),), ()), [(READ, "a.b")]),
        (Txn((), (Range("rooms.ki"),)), [(READ, "rooms.>")]),
        (Txn((), (Range("rooms/"),)), [(READ, "rooms/>")]),
        (Txn((), (Range(""),)), [(READ, ">")]),
        (Txn((), (Put("~by/a.b", b"7"),)), [(WRITE, "a.b")]),
        (Txn((), (Range("~lock/washing/"),)), [(LOCK, "washing")]),
        (Txn((), (Get("~leader/line/01"),)), [(LOCK, "line")]),
        (Txn((), (Range("~lock/"),)), [(LOCK, ">")]),
        (Txn((), (Range("~work/"),)), [(LOCK, ">")]),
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
    """A ``Directory`` in which each node but the newcomer is known, and has no agent."""

    def home_of(self, agent_id: int) -> str | None:
        return None

    def certificate_of(self, node_id: str) -> bytes | None:
        return None if node_id == "newcomer" else b"certificate"

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        return {}


def guard(own: str = "hub", *, is_observing: bool = False) -> StrongAccessCheck:
    access = AccessControl(own, Everybody(), lambda node, certificate: ())
    if is_observing:
        access.install(None, observed=POLICY)
    else:
        access.install(POLICY)
    keys = {5: ["~lock/washing/05"], 6: ["~lock/doors/06"], 7: ["~lock/washing/07", "~leader/line/07"], 8: ["a.b"]}
    return StrongAccessCheck(own, access, lambda lease: keys[lease])


def submit(*commands: object) -> SubmitCommands:
    return SubmitCommands(1, [encode_command(command) for command in commands])


def test_one_command_that_is_not_allowed_stops_the_message() -> None:
    allowed = enter("~lock/washing/", 5)
    other = enter("~lock/doors/", 5)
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


def does(*operations):
    return Txn((), operations)


def test_reads_and_watches_need_all_keys_that_they_cover():
    hall = encode_command(does(Get("rooms.hall")))
    door = encode_command(does(Get("door")))
    assert guard().is_allowed("phone", SubmitReads(1, [hall])) is True
    assert guard().is_allowed("phone", SubmitReads(1, [hall, door])) is False
    assert guard().is_allowed("phone", WatchKeys(1, "rooms.hall", False, 0)) is True
    assert guard().is_allowed("phone", WatchKeys(1, "rooms.hall", True, 0)) is False


def test_a_node_that_is_not_known_yet_may_ask_again():
    assert guard().is_allowed("newcomer", submit(does(Get("door")))) is None


@pytest.mark.parametrize("own", ["hub", "phone"])
def test_the_lease_of_a_forbidden_lock_is_not_renewed(own):
    assert guard(own).renewable("phone", RenewLeases(1, [5, 6, 7, 8])) == RenewLeases(1, [5, 8])


def test_the_leases_of_a_node_that_is_not_known_yet_are_renewed():
    assert guard().renewable("newcomer", RenewLeases(1, [6])) == RenewLeases(1, [6])


@pytest.mark.parametrize("txn", [does(Put("a", b""), Put("secrets.a", b"open")), Txn((), (), (Put("secrets.a", b""),))])
def test_a_value_that_must_be_sealed_is_refused_in_either_branch(txn):
    message = submit(GrantLease(1000), SessionCommand(5, 1, 1, txn))
    assert guard().is_allowed("sensor", message) is False
    assert "requires the value of 'secrets.a' to be sealed" in guard().explain("sensor", message)
    with pytest.raises(Refused, match="sealed"):
        guard().check(txn)
    assert guard().is_allowed("sensor", submit(does(Put("secrets.a", MAGIC)))) is True


def test_only_a_node_that_may_store_shared_state_changes_its_placement():
    placing = does(Put("~placement", b""))
    assert guard("phone").is_allowed("hub", submit(placing)) is True
    assert guard().is_allowed("sensor", submit(placing)) is False
    assert guard(is_observing=True).is_allowed("sensor", submit(placing)) is True
    with pytest.raises(Refused, match="does not allow sensor to read"):
        guard("sensor").check(placing)


def test_a_host_of_keyed_agents_reads_their_table_and_no_other():
    assert guard().is_allowed("sensor", submit(does(Range("~work/account/")))) is True
    assert guard().is_allowed("sensor", submit(does(Range("~work/order/")))) is False
    assert guard().is_allowed("sensor", submit(does(Get("account")))) is False


def test_locks_need_no_seal_even_where_all_values_do():
    access = AccessControl("hub", Everybody(), lambda node, certificate: ())
    access.install(read_policy(b'must-be-sealed = [">"]\n[everyone]\nmay.do = "everything"'))
    strict = StrongAccessCheck("hub", access, lambda lease: [])
    assert strict.is_allowed("phone", submit(enter("~lock/washing/", 5))) is True
    assert strict.is_allowed("phone", RenewLeases(1, [5])) is True
