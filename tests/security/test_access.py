"""What the policy in force lets nodes do on this one, and what is not known yet."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from zmesh.core.membership.messages import AgentRecord
from zmesh.errors import Refused
from zmesh.security import access as access_module
from zmesh.security.access import AccessControl, Refusal
from zmesh.security.policy.file import read_policy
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


def test_who_may_ask_learns_nothing_of_what_is_there(mesh: Mesh) -> None:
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
    mesh.access.install(POLICY, is_observing=True)
    mesh.tell("phone", AgentRecord(8), AgentRecord(9, ("clean",)))
    assert mesh.access.may_send("phone", 8, 1) is True
    assert mesh.access.may("phone", Act.WRITE, "k") is True
    assert mesh.access.may("phone", Act.WRITE, "k") is True
    assert mesh.access.may_offer("phone", "clean")
    assert mesh.access.refusals() == [
        Refusal("phone", "write k", 2),
        *(Refusal("phone", what, 1) for what in ("ask clean", "offer clean")),
    ]


def test_memory_is_bounded_whatever_a_node_tries(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_module, "MAX_ADMITTED", 10)
    monkeypatch.setattr(access_module, "MAX_REFUSALS", 10)
    mesh.tell("phone")
    for number in range(2, 100):
        assert mesh.access.may_send("phone", number, 1)
    assert len(mesh.access.admitted) <= 10
    mesh.access.install(POLICY)
    for number in range(100):
        assert mesh.access.may("phone", Act.WRITE, f"k{number}") is False
    refusals = mesh.access.refusals()
    assert len(refusals) == 11
    assert refusals[0] == Refusal("others", "", 90)


def test_an_agent_of_this_node_is_told_what_is_missing(mesh: Mesh) -> None:
    mesh.access.install(POLICY)
    with pytest.raises(Refused, match=r'may\.write = \["k"\]'):
        mesh.access.check(Act.WRITE, "k")
    with pytest.raises(Refused, match=r'may\.ask = \["plan"\]'):
        mesh.access.check_ask("plan", 1)
    own = mesh.access.refusals()[0].node
    assert mesh.access.refusals() == [Refusal(own, "write k", 1), Refusal(own, "ask plan", 1)], (
        "nobody else counts them"
    )
    mesh.access.install(POLICY, is_observing=True)
    mesh.access.check(Act.WRITE, "k")
