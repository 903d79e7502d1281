"""Everything accepted is handled or given up, in order and no more often than must be; the simulation would notice."""

from __future__ import annotations

import re
from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from tests.subjects.durable import DurableSubject, ReceiverProcess, SenderProcess
from zmesh.messaging.protocol.durable.effects import (
    DeliverSpan,
    ReceivedSpan,
    ReceiverEffect,
    SendDurableBatch,
    SenderEffect,
    SequenceKey,
)
from zmesh.messaging.protocol.durable.receiver import DurableReceiver, InboundSequence
from zmesh.messaging.protocol.durable.sender import DurableSender
from zmesh.testing import assert_holds
from zmesh.testing.scenario import Draw, draw_scenario, run_trial
from zmesh.testing.storage.commit_log import CommitLog

SEEDS = 100  # within which each missing rule must be noticed


def failure_of(seed: int, sender: type[SenderProcess], receiver: type[ReceiverProcess], fault: str) -> str:
    subject = type("Ablated", (DurableSubject,), {"sender_class": sender, "receiver_class": receiver})
    draws = tuple(draw for draw in DurableSubject.settings.draws if fault in ("", draw.kind))
    settings = replace(DurableSubject.settings, draws=draws, settle_s=30.0)
    return run_trial(draw_scenario(settings, seed), subject).failure


# In seed 130, a crash follows deletions that a full disk has reordered. `make soak` runs more seeds.
@pytest.mark.parametrize("seed", [0, 1, 2, 3, 130])
def test_everything_accepted_is_handled_or_given_up(seed: int) -> None:
    assert_holds(DurableSubject, seed)


# -- each rule of the protocol, taken away -----------------------------------------------------------------------------


class StoresDuplicates(DurableReceiver):
    def accept_new(self, sequence: SequenceKey, first: int, last: int, after: int) -> int | None:
        new = super().accept_new(sequence, first, last, after)
        if new == last + 1:
            self.sequences[sequence].uncommitted.append(last)
            return first
        return new


class StoresBehindGaps(DurableReceiver):
    def accept_new(self, sequence: SequenceKey, first: int, last: int, after: int) -> int | None:
        return super().accept_new(sequence, first, last, 0)


class ChecksByCommits(DurableReceiver):
    """Checks by what is committed alone."""

    def accept_new(self, sequence: SequenceKey, first: int, last: int, after: int) -> int | None:
        state = self.sequences.get(sequence)
        if state is not None:
            state.last_accepted = state.last_committed
        return super().accept_new(sequence, first, last, after)


class CountsOnTheOneBeforeIt(DurableSender):
    """Says ``after`` as if nothing ever expired, as a number stored at ``send`` would."""

    def advance(self, now: float, sequences: Iterable[object]) -> tuple[SenderEffect, ...]:
        effects = super().advance(now, sequences)
        return tuple(
            SendDurableBatch(e.node_id, e.spans, tuple(span.first - 1 for span in e.spans))
            if isinstance(e, SendDurableBatch)
            else e
            for e in effects
        )


class NeverSendsAgain(DurableSender):
    def lost(self, now: float, node_id: str) -> tuple[SenderEffect, ...]:
        return ()


class IgnoresGaps(DurableSender):
    def gap(self, now: float, node_id: str, to_agent: int, priority: int, last: int) -> tuple[SenderEffect, ...]:
        return ()


class NeverAsksAgain(DurableReceiver):
    """Reports to nobody that a commit failed."""

    def ask_again(self, now: float, sequence: InboundSequence) -> Iterable[ReceiverEffect]:
        return ()


class HandsOutTwoAtOnce(DurableReceiver):
    def stored(self, now: float, spans: Iterable[ReceivedSpan]) -> tuple[ReceiverEffect, ...]:
        return super().stored(now, [span._replace(order_key=span.row) for span in spans])

    def serve(self, now: float, agent: int, slots: int, concurrency: int = 1) -> tuple[ReceiverEffect, ...]:
        return super().serve(now, agent, slots, concurrency=2)


class HandsOutTheNextMeanwhile(DurableReceiver):
    """Lets a sequence continue while its head waits for its next attempt."""

    def wake(self, sequence: InboundSequence) -> None:
        head = sequence.head()
        if head is not None and head.retry_at is not None:
            sequence.waiting.rotate(-1)
        super().wake(sequence)


class CountsAfterwards(DurableReceiver):
    def advance(self, now: float, effects: list[ReceiverEffect]) -> tuple[ReceiverEffect, ...]:
        return tuple(
            DeliverSpan(e.span, e.attempt, must_record_attempt=False) if isinstance(e, DeliverSpan) else e
            for e in super().advance(now, effects)
        )


class BelievesWhatItReads(CommitLog):
    """Acts at start on what its predecessor wrote and had not synced."""

    syncs_when_opened = False


class SyncsNothingAtStart(SenderProcess):
    log_class = BelievesWhatItReads


class SaysSentBeforeTheCommit(SenderProcess):
    waits_for_commit = False


class AcksBeforeTheCommit(ReceiverProcess):
    waits_for_commit = False


def _sender(machine: type[DurableSender]) -> type[SenderProcess]:
    return type("AblatedSender", (SenderProcess,), {"machine_class": machine})


def _receiver(machine: type[DurableReceiver]) -> type[ReceiverProcess]:
    return type("AblatedReceiver", (ReceiverProcess,), {"machine_class": machine})


UNENDED = "neither handled nor given up"
LOST = f"{UNENDED}|and not stored"
AGAIN = "impossible_kept"  # a number was given twice: the receiver has more of the sequence than its sender knows


@pytest.mark.ablation
@pytest.mark.slow
@pytest.mark.parametrize(
    ("sender", "receiver", "fault", "complaint"),
    [
        pytest.param(SenderProcess, _receiver(StoresDuplicates), "disconnect", "twice|again", id="duplicates"),
        pytest.param(SenderProcess, _receiver(StoresBehindGaps), "disk_full", LOST, id="gaps"),
        pytest.param(SenderProcess, _receiver(ChecksByCommits), "", "committed|twice", id="what is in flight"),
        pytest.param(_sender(CountsOnTheOneBeforeIt), ReceiverProcess, "", UNENDED, id="after and expiry"),
        pytest.param(_sender(NeverSendsAgain), ReceiverProcess, "disconnect", UNENDED, id="send again"),
        pytest.param(
            SaysSentBeforeTheCommit, ReceiverProcess, "power_off", f"{LOST}|{AGAIN}", id="commit before send returns"
        ),
        pytest.param(SenderProcess, AcksBeforeTheCommit, "", "and not stored", id="commit before the ack"),
        pytest.param(SenderProcess, _receiver(HandsOutTwoAtOnce), "", "at once", id="one at a time"),
        pytest.param(SenderProcess, _receiver(HandsOutTheNextMeanwhile), "", "order|at once", id="the head waits"),
        pytest.param(SenderProcess, _receiver(CountsAfterwards), "kill", "more often", id="count first"),
        pytest.param(_sender(IgnoresGaps), ReceiverProcess, "disk_full", UNENDED, id="begin at a gap again"),
        pytest.param(SenderProcess, _receiver(NeverAsksAgain), "disk_full", UNENDED, id="ask again"),
    ],
)
def test_the_simulation_notices_when_a_rule_is_missing(
    sender: type[SenderProcess], receiver: type[ReceiverProcess], fault: str, complaint: str
) -> None:
    found = next((failure for seed in range(SEEDS) if (failure := failure_of(seed, sender, receiver, fault))), "")
    assert re.search(complaint, found), found


CRASHES = (Draw("crash", 1, amount=(1.0, 1.99)), Draw("power_off", 1, (0.1, 1.0)))  # between write and sync; then off


def crash_often(seed: int, sender: type[SenderProcess]) -> str:
    subject = type("Ablated", (DurableSubject,), {"sender_class": sender})
    settings = replace(DurableSubject.settings, draws=CRASHES, faults_per_minute=240.0)
    return run_trial(draw_scenario(settings, seed), subject).failure


@pytest.mark.slow
def test_what_a_killed_process_left_unsynced_is_synced_before_anybody_acts_on_it() -> None:
    assert [failure for seed in range(5) if (failure := crash_often(seed, SenderProcess))] == []
    seeds = (9, *range(SEEDS))  # one that finds it comes first
    found = next((failure for seed in seeds if (failure := crash_often(seed, SyncsNothingAtStart))), "")
    assert re.search(f"and not stored|{AGAIN}", found), found


# -- Each kind of fault by itself, often -------------------------------------------------------------------------------


FAULTS = {
    "kill": Draw("kill", 1, (0.1, 5.0)),
    "kill of everybody at once": Draw("kill", 4, (0.1, 2.0)),
    "crash before the write": Draw("crash", 1, amount=(0.0, 0.99)),
    "crash between write and sync": Draw("crash", 1, amount=(1.0, 1.99)),
    "crash before anybody is told": Draw("crash", 1, amount=(2.0, 2.99)),
    "power off": Draw("power_off", 1, (0.1, 5.0)),
    "stopped for 1 to 60 s": Draw("pause", 1, (1.0, 60.0)),
    "disk full": Draw("disk_full", 1, (0.1, 5.0), (0.0, 2000.0)),
    "partition": Draw("partition", 0, (0.1, 20.0)),
    "one-way partition, out": Draw("cut_out", 0, (0.1, 20.0)),
    "one-way partition, in": Draw("cut_in", 0, (0.1, 20.0)),
    "flapping": Draw("flap", 1, (1.0, 20.0), (0.1, 2.0)),
    "clock back by an hour": Draw("step_wall", 1, amount=(-3600.0, -3600.0)),
}
SEEDS_EACH = 3


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_each_fault_by_itself(name: str) -> None:
    settings = replace(DurableSubject.settings, draws=(FAULTS[name],))
    scenarios = [draw_scenario(settings, seed) for seed in range(20)]
    chosen = [scenario for scenario in scenarios if len(scenario.faults) >= 5][:SEEDS_EACH]
    assert len(chosen) == SEEDS_EACH, "a seed may draw none of a kind"
    for scenario in chosen:
        outcome = run_trial(scenario, DurableSubject)
        assert not outcome.is_failure, f"seed {scenario.seed}: {outcome.failure}"
