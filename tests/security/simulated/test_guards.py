"""Policies and tokens change at random, under faults; and what that has found."""

import asyncio

import pytest
from msgspec.structs import replace

from tests.security.simulated.test_policy_changes import HUB, pair
from tests.subjects.guards import GuardsSubject
from tests.support.meshes import simulated
from tests.support.real_meshes import node_of
from zmesh.testing import draw_scenario
from zmesh.testing.scenario import run_trial


@pytest.mark.slow
def test_nothing_forbidden_happens_and_nothing_allowed_stays_refused():
    scenario = draw_scenario(replace(GuardsSubject.settings, fault_s=15.0), 3)
    outcome = run_trial(scenario, GuardsSubject)
    assert not outcome.is_failure, outcome.failure


@simulated
async def test_a_policy_ends_a_subscription_that_only_the_socket_remembers(mesh):
    (hub, phone), heard = await pair(mesh), []
    await (await phone.register_agent(7, handler=lambda message: heard.append(message.payload))).join_group("news")
    chair = await hub.register_agent(1)
    await (await chair.publish("news", b"agenda")).delivered(5.0)
    # The hub forgets the subscription, as when it hears late of the phone's restart.
    node_of(hub).agent_manager.groups.publisher.forget_peer("phone", incarnation=0)
    await hub.apply_policy(HUB, timeout_s=0.001)
    await chair.publish("news", b"secret")
    await asyncio.sleep(5.0)
    assert heard == [b"agenda"]
