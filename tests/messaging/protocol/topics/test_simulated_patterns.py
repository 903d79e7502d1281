"""What is heard by a pattern is heard as whole as what was asked for by its name, whatever gets lost."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from tests.subjects.broadcast import NamedPublisherProcess, PatternSubject
from zmesh.messaging.protocol.frames import TopicControlKind
from zmesh.messaging.protocol.topic_effects import NotifySubscriber, PublisherEffect, SubscriberLagging
from zmesh.messaging.protocol.topics import TopicPublisher
from zmesh.testing import assert_holds
from zmesh.testing.scenario import Draw, Settings, draw_scenario, run_trial

SEEDS = 100  # within which each missing rule must be noticed


LONG_FAULTS = replace(
    PatternSubject.settings,
    draws=(
        Draw("disconnect", 2),
        Draw("cut_out", 0, (4.0, 9.0)),
        Draw("pause", 1, (5.1, 8.0)),
        Draw("stop_handlers", 1, (6.0, 40.0)),
        Draw("drop", -1, (5.0, 20.0), (1.0, 1.0)),
    ),
)


def failure_of(seed: int, machine: type[TopicPublisher], settings: Settings = PatternSubject.settings) -> str:
    publisher = type("Publisher", (NamedPublisherProcess,), {"machine_class": machine})
    subject = type("Ablated", (PatternSubject,), {"publisher_class": publisher})
    return run_trial(draw_scenario(settings, seed), subject).failure


@pytest.mark.parametrize("seed", range(15))
def test_messages_received_by_a_pattern_are_delivered_once_or_counted_as_lost(seed: int) -> None:
    assert_holds(PatternSubject, seed)


@pytest.mark.parametrize("seed", range(10))
def test_so_they_are_when_every_fault_lasts_longer_than_the_lag_limit(seed: int) -> None:
    assert failure_of(seed, TopicPublisher, LONG_FAULTS) == ""


@pytest.mark.slow
def test_it_notices_when_lagging_subscribers_are_told_nothing_more() -> None:
    found = next(
        (failure for seed in range(SEEDS) if (failure := failure_of(seed, ForgetsTheLagging, LONG_FAULTS))), ""
    )
    assert "neither delivered nor counted" in found


# -- a rule of patterns, taken away ------------------------------------------------------------------------------------


class TellsTheBeginningOnce(TopicPublisher):
    """Reminds of the end alone."""

    def handle_timeout(self, now: float) -> tuple[PublisherEffect, ...]:
        effects = super().handle_timeout(now)
        return tuple(
            e for e in effects if not (isinstance(e, NotifySubscriber) and e.signal is TopicControlKind.SUBSCRIBED)
        )

    def subscribe(self, now: float, node_id: str) -> tuple[PublisherEffect, ...]:
        super().subscribe(now, node_id)
        return (NotifySubscriber(node_id, TopicControlKind.SUBSCRIBED, self.next_record),)


class TakesItForKnown(TopicPublisher):
    """Tells nothing to one that is a subscriber already, and may have left and come back."""

    def enlist(self, now: float, node_id: str) -> tuple[PublisherEffect, ...]:
        return () if self.is_subscribed(node_id) else super().enlist(now, node_id)


class ForgetsTheLagging(TopicPublisher):
    """Tells those who have lost their say nothing more."""

    def handle_timeout(self, now: float) -> tuple[PublisherEffect, ...]:
        effects = super().handle_timeout(now)
        lagging = {name for name, subscriber in self.subscribers.items() if subscriber.delivery.is_lagging}
        return tuple(e for e in effects if isinstance(e, SubscriberLagging) or e.node_id not in lagging)


@pytest.mark.ablation
@pytest.mark.parametrize(
    ("machine", "complaint"),
    [
        pytest.param(TellsTheBeginningOnce, "what it had a claim to is skipped", id="where it begins"),
        pytest.param(TakesItForKnown, "neither delivered nor counted", id="joined again"),
    ],
)
def test_the_simulation_notices_when_a_rule_is_missing(machine: type[TopicPublisher], complaint: str) -> None:
    seeds = (113, *range(SEEDS))  # one that finds what is rare comes first
    found = next((failure for seed in seeds if (failure := failure_of(seed, machine))), "")
    assert re.search(complaint, found), found
