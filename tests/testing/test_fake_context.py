"""``FakeContext`` runs a job's code without a mesh, and refuses what a job would."""

import asyncio
import threading
from dataclasses import dataclass

import pytest

import zmesh
from zmesh.testing import FakeContext


@dataclass
class Decision:
    approved: bool


def run(method, *args):
    async def main():
        return await method(*args)

    return asyncio.run(main())


def test_steps_sleeps_questions_and_progress_are_recorded():
    def pack(context: zmesh.Context, items: list[str]) -> int:
        assert threading.current_thread() is not threading.main_thread()
        context.progress(0.5, items.pop())
        return len(items)

    async def ship(context: zmesh.Context, items: list[str]):
        left = await context.step(pack, context, items)
        await context.sleep(86400)
        await context.progress(text="asking")
        return left, items, await context.input("Ship?", Decision)

    context = FakeContext(answers=[{"approved": True}])
    assert asyncio.run(ship(context, ["tea"])) == (0, [], Decision(True))
    assert (context.steps, context.sleeps, context.questions) == (["pack"], [86400], ["Ship?"])
    assert context.reports == [(0.5, "tea"), (None, "asking")]


def test_a_stub_replaces_a_step_and_is_retried_without_backoff():
    amounts = []

    def charge(amount: int) -> str:
        raise AssertionError

    async def declined(amount):
        amounts.append(amount)
        raise ConnectionError

    context = FakeContext(stubs={"charge": str, "pay": declined, "wrong": int, "empty": lambda _: next(iter(()))})
    assert run(context.step, charge, 5) == "5"
    with pytest.raises(ConnectionError):
        run(context.step_with(id="pay", retries=20), charge, 5)
    assert amounts == [5] * 21
    with pytest.raises(TypeError, match="result of the step wrong"):
        run(context.step_with(id="wrong"), charge, 5)
    with pytest.raises(RuntimeError, match="StopIteration"):
        run(context.step_with(id="empty"), charge, 5)


def test_answers_are_validated_and_can_be_exceptions():
    context = FakeContext(answers=[TimeoutError("late"), "yes"])
    for error, text in [(TimeoutError, "late"), (zmesh.UsageError, "not a valid"), (zmesh.UsageError, "no answer is")]:
        with pytest.raises(error, match=text):
            run(context.input, "Ship?", bool)


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda: run(FakeContext().step, print, threading.Lock()), "must be serializable"),
        (lambda: FakeContext().sleep(1), "async def"),
        (lambda: FakeContext().progress(50), "50"),
        (lambda: FakeContext().network, "local_mesh"),
        (lambda: FakeContext(answers="yes"), "must be a list"),
        (lambda: FakeContext(stubs={"charge": 5}), "must be a function"),
    ],
)
def test_mistakes_are_refused(mistake, text):
    with pytest.raises(zmesh.UsageError, match=text):
        mistake()


def test_identity_keys_and_cancellation():
    context = FakeContext(job_id="a", caller="web")
    assert (context.job_id, context.caller, context.remaining_s, context.is_stopping) == ("a", "web", None, False)
    key = context.key("pay")
    assert key == FakeContext(job_id="a").key("pay")
    assert key not in (context.key("pay"), FakeContext().key("pay"))
    context.cancel()
    assert (context.is_cancelled, context.is_stopping) == (True, True)
