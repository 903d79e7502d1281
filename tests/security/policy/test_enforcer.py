"""What the policy in force lets nodes do on this one, and what is not known yet."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from tests.security.makers import NOW, YEAR_MS, enrolled, identity_of, verifier_of
from zmesh.base.records import AgentRecord
from zmesh.errors import Refused
from zmesh.security.crypto.sealing import MAGIC
from zmesh.security.keystore import Keystore
from zmesh.security.policy.enforcer import (
    KEYED,
    MAX_ADMITTED,
    MAX_REFUSALS,
    NOBODY,
    AccessControl,
    NodePolicy,
    PolicyStatus,
    Refusal,
    certified_roles,
)
from zmesh.security.policy.parser import read_policy
from zmesh.security.policy.rules import Act

POLICY = read_policy(
    b"""
[services]
nodes = ["here", "hub"]
may.offer = ["clean", "plan"]

[planners]
capabilities = ["plan"]
may.ask = ["clean"]
may.publish-to = ["plans.>"]

[guests]
roles = ["guest"]
may.subscribe-to = ["news"]
"""
)


class Mesh:
    """The access control of the node ``here``, with an agent 1 that can clean. It is its own ``Directory``."""

    def __init__(self) -> None:
        self.owners: dict[int, str] = {}
        self.roles: dict[str, bytes] = {}
        self.agents: dict[str, dict[int, AgentRecord]] = {}
        self.access = AccessControl("here", self, lambda node, role: (role.decode(),) if role else ())
        self.tell("here", AgentRecord(1, ("clean",)))

    def tell(self, node_id: str, *agents: AgentRecord, role: bytes = b"") -> None:
        self.roles[node_id] = role
        self.agents[node_id] = {agent.agent_id: agent for agent in agents}
        self.owners.update(dict.fromkeys(self.agents[node_id], node_id))
        self.access.mesh_changed()

    def has_yielded(self, node_id: str, agent_id: int) -> bool:
        return False

    def home_of(self, agent_id: int) -> str | None:
        return self.owners.get(agent_id)

    def certificate_of(self, node_id: str) -> bytes | None:
        return self.roles.get(node_id)

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        return self.agents.get(node_id, {})


@pytest.fixture
def mesh() -> Mesh:
    return Mesh()


def test_without_a_policy_everything_is_allowed(mesh: Mesh) -> None:
    assert mesh.access.may_send("stranger", 9, 1)
    assert mesh.access.may("stranger", Act.WRITE, "k")
    assert mesh.access.may_offer("stranger", "clean")
    mesh.access.check(Act.PUBLISH, "news")


def test_a_policy_counts_from_the_moment_that_it_comes(mesh: Mesh) -> None:
    mesh.tell("hub", AgentRecord(5, ("plan",)), AgentRecord(6))
    assert mesh.access.may_send("hub", 6, 1)
    mesh.access.install(POLICY)
    assert not mesh.access.admitted
    assert mesh.access.may_send("hub", 6, 1) is False
    assert mesh.access.may_send("hub", 5, 1) is True
    assert list(mesh.access.admitted) == [("hub", 5, 1)]


def test_who_may_ask_learns_nothing_of_what_exists(mesh: Mesh) -> None:
    mesh.access.install(POLICY)
    mesh.tell("phone", AgentRecord(8), role=b"guest")
    assert mesh.access.may_send("phone", 8, 1) is mesh.access.may_send("phone", 8, 999) is False


def test_an_agent_that_is_not_known_yet_is_not_refused(mesh: Mesh) -> None:
    mesh.access.install(POLICY)
    assert mesh.access.may_send("hub", 5, 1) is None  # not even its node is known
    mesh.tell("hub")
    assert mesh.access.may_send("hub", 5, 1) is None
    assert mesh.access.may("hub", Act.PUBLISH, "plans.today", 5) is None
    mesh.tell("hub", AgentRecord(5, ("plan",)))
    assert mesh.access.may_send("hub", 5, 1) is True
    assert mesh.access.may("hub", Act.PUBLISH, "plans.today", 5) is True


def test_a_node_does_not_speak_for_anothers_agents(mesh: Mesh) -> None:
    mesh.tell("hub", AgentRecord(5, ("plan",)))
    mesh.tell("phone")
    assert mesh.access.may_send("phone", 5, 1) is None
    assert mesh.access.may("phone", Act.PUBLISH, "plans.today", 5) is None
    assert mesh.access.may_send("phone", 77, 1) is True  # nobody's: a new one, perhaps
    mesh.owners[5] = "phone"  # it has moved
    assert mesh.access.may_send("phone", 5, 1) is True


def test_without_an_agent_a_node_may_do_what_any_of_its_agents_may(mesh: Mesh) -> None:
    mesh.access.install(POLICY)
    mesh.tell("hub", AgentRecord(5, ("plan",)), AgentRecord(6))
    assert mesh.access.may("hub", Act.PUBLISH, "plans.>") is True
    assert mesh.access.may("hub", Act.PUBLISH, "plans.>", 6) is False


def test_roles_change_with_the_certificate(mesh: Mesh) -> None:
    mesh.access.install(POLICY)
    mesh.tell("phone")
    assert mesh.access.may("phone", Act.SUBSCRIBE, "news") is False
    mesh.tell("phone", role=b"guest")
    assert mesh.access.may("phone", Act.SUBSCRIBE, "news") is True


def test_observing_refuses_nothing_and_counts(mesh: Mesh) -> None:
    mesh.access.install(None, observed=POLICY)
    mesh.tell("phone", AgentRecord(8), AgentRecord(9, ("clean",)))
    assert mesh.access.may_send("phone", 8, 1) is True
    assert mesh.access.may("phone", Act.WRITE, "k") is True
    assert mesh.access.may("phone", Act.WRITE, "k") is True
    assert mesh.access.may_offer("phone", "clean")
    assert mesh.access.refusals() == [
        Refusal("phone", "write k", 2),
        *(Refusal("phone", what, 1) for what in ("ask clean", "offer clean")),
    ]


def test_memory_is_bounded_whatever_a_node_tries(mesh: Mesh) -> None:
    mesh.tell("phone")
    for number in range(2, MAX_ADMITTED + 3):
        assert mesh.access.may_send("phone", number, 1)
    assert len(mesh.access.admitted) <= MAX_ADMITTED
    mesh.access.install(POLICY)
    for number in range(MAX_REFUSALS + 90):
        assert mesh.access.may("phone", Act.WRITE, f"k{number}") is False
        mesh.access.count_impostor("phone", number)
    mesh.access.may("phone", Act.WRITE, "k0")
    mesh.access.count_impostor("phone", 0)
    assert (len(mesh.access.impostors), mesh.access.impostors["phone", 0]) == (MAX_REFUSALS, 2)
    refusals = mesh.access.refusals()
    assert len(refusals) == MAX_REFUSALS + 1
    assert refusals[:2] == [Refusal("others", "", 90), Refusal("phone", "write k0", 2)]


def test_an_agent_of_this_node_learns_what_is_missing(mesh: Mesh) -> None:
    mesh.access.install(POLICY)
    with pytest.raises(Refused, match=r'may\.write = \["k"\]'):
        mesh.access.check(Act.WRITE, "k")
    with pytest.raises(Refused, match=r'may\.ask = \["plan"\]'):
        mesh.access.check_ask("plan", 1)
    own = mesh.access.refusals()[0].node
    assert mesh.access.refusals() == [Refusal(own, "write k", 1), Refusal(own, "ask plan", 1)], (
        "nobody else counts them"
    )
    mesh.access.install(None, observed=POLICY)
    mesh.access.check(Act.WRITE, "k")


def test_a_new_policy_starts_new_counts_and_is_announced(mesh):
    announced = []
    mesh.access.on_policy.append(lambda: announced.append(mesh.access.enforced_or_observed))
    mesh.access.count_refusal("phone/2", "ask map", 3, is_logged=True)
    mesh.access.count_refusal("phone/3", "ask map", 1)
    assert mesh.access.refusals() == [Refusal("phone", "ask map", 4)]
    mesh.access.install(POLICY)
    assert (mesh.access.refusals(), announced) == ([], [POLICY])
    unaudited = mesh.access.take_unaudited()
    assert [(refusal.machine, refusal.what, count) for refusal, count in unaudited.items()] == [("phone", "ask map", 1)]
    assert not mesh.access.take_unaudited()


def test_a_publisher_is_checked_for_each_group_and_agent_and_again_after_a_change(mesh):
    mesh.tell("hub", AgentRecord(5, ("plan",)), AgentRecord(6))
    assert mesh.access.may_publish("hub", "news", 5) is True
    mesh.access.install(POLICY)
    for _ in range(2):  # the second time, the decisions are remembered
        assert mesh.access.may_publish("hub", "plans.today", 5) is True
        assert mesh.access.may_publish("hub", "news", 5) is False
        assert mesh.access.may_publish("hub", None, 5) is False
        assert mesh.access.may_publish("hub", "plans.today", 6) is False
        assert mesh.access.may_publish("phone", "plans.today", 5) is None
    mesh.tell("hub", AgentRecord(5))
    assert mesh.access.may_publish("hub", "plans.today", 5) is False


def test_only_admitted_senders_are_announced(mesh):
    senders = []
    mesh.access.on_sender.append(lambda *sender: senders.append(sender))
    mesh.access.install(POLICY)
    mesh.tell("hub", AgentRecord(5, ("plan",)), AgentRecord(6))
    for agent_id in (5, 6):
        mesh.access.may_send("hub", agent_id, 1)
        mesh.access.may_publish("hub", "plans.today", agent_id)
    assert senders == [("hub", 5)] * 2


def test_the_agents_of_one_node_trust_each_other(mesh):
    mesh.access.install(POLICY)
    assert mesh.access.may_send("here", 2, 1) is mesh.access.may("here", Act.WRITE, "k") is True


def test_a_node_that_speaks_for_itself_has_none_of_the_rights_of_its_agents(mesh):
    mesh.access.install(POLICY)
    mesh.tell("hub", AgentRecord(5, ("plan",)))
    assert mesh.access.may_send("hub", NOBODY, 1, count=3) is False
    assert mesh.access.refusals() == [Refusal("hub", "ask clean", 3)]


def test_a_claim_counts_only_on_a_node_that_may_offer_it(mesh):
    mesh.access.install(POLICY)
    mesh.tell("phone", AgentRecord(8, ("plan",)))
    mesh.tell("hub", AgentRecord(5, metadata={KEYED: "plan"}))
    assert (mesh.access.may_send("phone", 8, 1), mesh.access.may_send("hub", 5, 1)) == (False, True)
    assert (mesh.access.may_offer("phone", "plan"), mesh.access.may_offer("hub", "plan")) == (False, True)
    assert [refusal.what for refusal in mesh.access.refusals()] == ["ask clean"]  # choosing an agent refuses nobody


@pytest.mark.parametrize(("rule", "verdict"), [("refuse", None), ("go on", True)])
def test_the_policy_says_whether_anything_is_admitted_without_an_audit_log(mesh, rule, verdict):
    def verdicts():
        return {access.may_send("hub", 5, 1), access.may_publish("hub", "news", 5), access.may("hub", Act.READ, "k")}

    access = mesh.access
    access.install(read_policy(f'when-audit-fails = "{rule}"\n[everyone]\nmay.do = "everything"'.encode()))
    assert verdicts() == {True}
    access.set_audit_state(is_written=False)
    assert not access.admitted
    assert verdicts() == {verdict}
    access.set_audit_state(is_written=True)
    assert verdicts() == {True}


SEALING = read_policy(
    b"""
must-be-sealed = ["secrets/>"]
must-publish-sealed = ["alarms.>"]

[everyone]
may.do = "everything"
"""
)


def test_only_what_the_policy_names_must_be_sealed(mesh):
    access = mesh.access
    access.install(SEALING)
    assert [access.may_store_value("secrets/door", value) for value in (MAGIC, b"open", None)] == [True, False, False]
    assert access.may_store_value("door", b"open")
    assert [access.may_publish_unsealed("hub", group) for group in ("alarms.fire", "news", None)] == [False, True, True]
    with pytest.raises(Refused, match="requires the value of 'secrets/door' to be sealed"):
        access.check_sealed("secrets/door", b"open")
    with pytest.raises(Refused, match=r"requires messages to the group 'alarms\.fire' to be sealed"):
        access.check_publish_unsealed("alarms.fire")
    access.check_publish_unsealed("news")
    assert access.may_publish_unsealed("here", "alarms.fire")  # it was checked when it was published


def test_an_observed_policy_wants_nothing_sealed(mesh):
    mesh.access.install(None, observed=SEALING)
    mesh.access.check_sealed("secrets/door", b"open")
    mesh.access.check_publish_unsealed("alarms.fire")
    assert mesh.access.may_publish_unsealed("hub", "alarms.fire")
    assert mesh.access.refusals() == [
        Refusal("here", "write secrets/door unsealed", 1),
        *(Refusal(node, "publish to alarms.fire unsealed", 1) for node in ("here", "hub")),
    ]


STATE = read_policy(
    b"""
[keepers]
nodes = ["hub"]
may.read = [">"]
may.write = [">"]

[readers]
nodes = ["screen"]
may.read = [">"]

[writers]
nodes = ["sensor"]
may.write = [">"]

[rooms]
nodes = ["here"]
may.read = ["rooms.>"]
may.write = ["rooms.>"]
"""
)


def test_only_a_node_that_may_read_and_write_everything_keeps_state(mesh):
    nodes = ["hub", "screen", "sensor", "here"]
    mesh.access.install(STATE)
    assert list(filter(mesh.access.may_replicate_state, nodes)) == ["hub"]
    assert [node for node in nodes if not mesh.access.may_on_some_target(node, Act.READ)] == ["sensor"]
    mesh.access.install(None, observed=STATE)
    assert all(
        mesh.access.may_replicate_state(node) and mesh.access.may_on_some_target(node, Act.READ) for node in nodes
    )


def test_a_node_knows_what_others_allow_it(mesh):
    access = mesh.access
    assert not access.is_granted("hub", Act.READ)  # no line says so
    access.install(STATE)
    assert (access.allows(Act.READ, "rooms.hall"), access.allows(Act.READ, "door")) == (True, False)
    access.check_below(Act.READ, "ro")
    with pytest.raises(Refused, match="does not allow here to read door"):
        access.check_below(Act.READ, "door")
    access.install(None, observed=STATE)
    assert (access.allows(Act.READ, "door"), access.is_granted("here", Act.READ, "door")) == (True, False)


DRIVERS = read_policy(
    b"""
[robots]
nodes = ["mower", "vacuum"]

[drivers]
roles = ["driver"]
may.send-to = ["robots"]
may.subscribe-to = ["maps.>"]
"""
)


@pytest.mark.parametrize(
    ("act", "target", "reached", "is_allowed"),
    [
        (Act.SUBSCRIBE, "maps.yard", [], True),
        (Act.SUBSCRIBE, "door", [], False),
        (Act.ASK, "clean", [2, 3], True),
        (Act.ASK, "clean", [2, 1], False),
        (Act.ASK, "clean", [], False),
        (Act.SEND, "agent 2", [2], True),
        (Act.SEND, "agent 99", [99], False),
        (Act.SEND, "robots", [1], False),
    ],
)
def test_a_role_must_be_allowed_to_reach_every_agent_that_may_be_chosen(mesh, act, target, reached, is_allowed):
    mesh.tell("mower", AgentRecord(2))
    mesh.tell("vacuum", AgentRecord(3))
    mesh.access.install(DRIVERS)
    assert mesh.access.allows_roles(("guest", "driver"), act, target, reached) is is_allowed
    if is_allowed:
        mesh.access.check_roles(("driver",), act, target, reached)
    with pytest.raises(Refused, match="does not allow the role guest"):
        mesh.access.check_roles(("guest",), act, target, reached)

    # Without an enforced policy, every role is really refused. A dry run lists only what it would refuse too.
    for observed in (None, DRIVERS):
        mesh.access.install(None, observed=observed)
        refused_before = mesh.access.refused_total
        for role in ("guest", "driver"):
            assert not mesh.access.allows_roles((role,), act, target, reached)
            with pytest.raises(Refused, match="while no access policy is enforced"):
                mesh.access.check_roles((role,), act, target, reached, who=role)
        assert (mesh.access.refused_total, mesh.access.observed_total) == (refused_before + 2, 0)
        would_refuse = {"guest"} if is_allowed else {"guest", "driver"}
        assert {refusal.node for refusal in mesh.access.refusals()} == (would_refuse if observed else set())


def test_a_node_that_may_send_to_a_party_leaves_the_decision_to_the_receiver(mesh):
    mesh.tell("here", AgentRecord(1), role=b"driver")
    mesh.access.install(DRIVERS)
    mesh.access.check_ask("clean", 1)
    assert mesh.access.refusals() == []


def test_roles_are_those_of_the_machines_own_valid_certificate(founder, tmp_path):
    phone = Keystore(tmp_path / "phone", "lab")
    phone.save_enrolled(enrolled(founder, phone, "phone", roles=["guest"]))
    machine, further = identity_of(phone), identity_of(phone, "phone/2")
    roles_of = certified_roles(verifier_of(machine), lambda: NOW)
    assert roles_of("phone", machine.certificate) == roles_of("phone/2", further.certificate) == ("guest",)
    assert roles_of("radio", machine.certificate) == roles_of("phone", b"no certificate") == ()
    assert certified_roles(verifier_of(machine), lambda: NOW + 20 * YEAR_MS)("phone", machine.certificate) == ()


def test_the_status_names_nodes_with_another_policy_and_adds_up_refusals():
    nodes = (
        NodePolicy("hub", 7, refusals=(Refusal("phone", "read door", 1), Refusal("phone", "ask map", 2))),
        NodePolicy("lamp", 6, refusals=(Refusal("phone", "read door", 2),)),
        NodePolicy("newer", 8),
    )
    status = PolicyStatus(7, "", False, "hub", 0, nodes)
    assert status.missing == ["lamp", "newer"]
    assert status.refusals == [Refusal("phone", "read door", 3), Refusal("phone", "ask map", 2)]
