"""The oracle of the restart test notices each kind of violation, and allows what zmesh allows."""

import pytest

from tests.crashes.restarts.application import Operation, Outcome
from tests.crashes.restarts.model import MessageModel, Program, Run, SentMessage, StateModel

pytestmark = pytest.mark.computes

SHOP = Program("desk", "agent", 11)
NAMED_SHOP = Program("desk", "agent", 12, fixed_name="desk/shop")
PACKER = Program("desk", "agent", 13, "archive")


def kinds(violations):
    return [each.kind for each in violations]


def model_with(*messages):
    model = MessageModel()
    for message in messages:
        model.record_send(message)
    return model


@pytest.mark.parametrize(
    ("feature", "writes", "allowed"),
    [
        ("CAUSAL", [(1, True), (2, True)], [2]),
        ("CAUSAL", [(1, True), (2, False)], [1, 2]),
        ("CAUSAL", [(1, False), (None, True)], [None]),
        ("counter", [(None, True), (None, False), (None, True)], [2, 3]),
    ],
)
def test_a_read_must_return_the_last_confirmed_write_or_a_later_one(feature, writes, allowed):
    model = StateModel()
    for value, is_confirmed in writes:
        model.record_write(Operation("write", feature, "a", value), is_confirmed=is_confirmed)
    (read,) = model.reads()
    assert [value for value in (None, 0, 1, 2, 3, 4) if not model.check_read(read, Outcome(value))] == allowed
    assert kinds(model.check_read(read, Outcome(error="MinorityPartition"))) == ["fails"]


def test_fencing_tokens_must_grow():
    model = StateModel()
    assert [kinds(model.check_fencing_token(token)) for token in (3, 5, 5)] == [[], [], ["goes back"]]


@pytest.mark.parametrize("receiver", ["13", "archive"])
@pytest.mark.parametrize(
    ("sender", "running", "is_due"),
    [
        (SHOP, [SHOP], False),
        (SHOP, [PACKER], True),
        (NAMED_SHOP, [PACKER], True),
    ],
)
def test_a_message_may_wait_only_for_its_receiver(receiver, sender, running, is_due):
    model = model_with(SentMessage("message", 1, receiver, sender, Run(0)))
    assert any(model.check_delivery([], running)) == is_due
    assert not any(model.check_delivery([(receiver, 1)], running))


def test_only_messages_from_before_a_kill_may_repeat():
    model = model_with(SentMessage("message", 1, "13", SHOP, Run(0)))
    model.record_kill()
    model.record_send(SentMessage("message", 2, "13", SHOP, Run(0)))
    assert kinds(model.check_repeats([("13", 1), ("13", 1), ("13", 2)])) == []
    assert kinds(model.check_repeats([("13", 1), ("13", 2), ("13", 2)])) == ["is repeated"]


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ([4, 1, 2, 1, 3], []),
        ([2, 1, 3], ["is reordered"]),
        ([1, 3, 2], ["is overtaken after a restart"]),
    ],
)
def test_the_messages_of_one_machine_keep_their_order_across_restarts(order, expected):
    first = Run(began=0, ended=2)
    senders = {1: (NAMED_SHOP, first), 2: (NAMED_SHOP, first), 3: (SHOP, Run(began=3)), 4: (PACKER, Run(began=1))}
    model = model_with(*(SentMessage("message", number, "13", *senders[number]) for number in senders))
    assert kinds(model.check_order([("13", number) for number in order])) == expected


def test_each_rejected_message_must_be_listed():
    model = model_with(
        SentMessage("letter", 1, "13", SHOP, Run(0), "id"), SentMessage("message", 2, "13", SHOP, Run(0))
    )
    assert kinds(model.check_dead_letters(Outcome(["id"]))) == []
    assert kinds(model.check_dead_letters(Outcome([]))) == ["is unlisted"]
