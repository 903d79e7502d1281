"""The parts of a replay that need no mesh: the identity of steps, recorded errors, arguments and old histories."""

import dataclasses
import datetime
import sys
import threading
from functools import partial

import msgspec
import pydantic
import pytest

from zmesh.functions.jobs.replay.arguments import fix_arguments
from zmesh.functions.jobs.replay.errors import missed_part, record_error, restore_error
from zmesh.functions.jobs.replay.history import Entry, LegacyResults
from zmesh.functions.jobs.replay.names import Names
from zmesh.functions.jobs.status import JobStep
from zmesh.functions.signatures import Signature
from zmesh.functions.steps import Step, qualified_name


def identity(work, *args, **kwargs):
    return Step(work, args, kwargs).identity


def send(user, retries=3, *, is_urgent=False): ...


class Sender:
    def send(self, user, retries=3): ...

    def __call__(self): ...


class MailSender(Sender):
    pass


def test_an_argument_that_repeats_its_default_does_not_count():
    assert identity(send, "u") == identity(send, "u", 3) == identity(partial(send, "u"), retries=3, is_urgent=False)
    assert identity(Sender().send, "u") == identity(Sender().send, "u", 3)
    calls = [("u",), ("v",), ("u", 4), (3,), ()]
    assert len({identity(send, *call) for call in calls} | {identity(send, "u", is_urgent=True)}) == 6


def test_a_step_is_named_by_its_module_and_class(monkeypatch):
    def local(): ...

    works = send, local, MailSender().send, Sender()
    assert [qualified_name(each).removeprefix(__name__) for each in works] == [
        ".send",
        ".local",
        ".MailSender.send",
        ".Sender",
    ]
    assert qualified_name(datetime.datetime.now) == "datetime.now"
    local.__module__ = "__main__"
    monkeypatch.setitem(sys.modules, "__main__", script := type(sys)("__main__"))
    script.__file__ = "/srv/shop.py"
    assert qualified_name(local) == "shop.local"


def test_the_stored_names_never_change():
    names = Names("0" * 32)
    step = Step(print, ([1, "a"],), {"sep": "-"})
    found = [names.take(each).text for each in (step.identity, step.identity, step.legacy_identity)]
    assert found == [
        "4cf95b920fc2ef7ba58f65f414bf9d46",
        "1b2ee839d1402a602e7cdd5173884464",
        "9285233dc1c1dc011de7f92ff881f7c7",
    ]


class Declined(Exception):
    def __init__(self, when, lock):
        self.when = when
        self.lock = lock

    def __str__(self):
        return f"declined while {self.lock.locked()}"


class Age(pydantic.BaseModel):
    years: int


def replayed(error):
    return restore_error(record_error(error))


def test_an_error_keeps_its_class_text_attributes_and_cause():
    error = Declined(datetime.date(2030, 1, 2), threading.Lock())
    error.__cause__ = FileNotFoundError(2, "gone", "a.txt")
    error.small = bytes(16_000)
    error.large = bytes(17_000)
    again = replayed(error)
    assert isinstance(again, Declined)
    assert (str(again), again.when, again.small) == ("declined while False", error.when, error.small)
    assert (type(again.__cause__), again.__cause__.errno, str(again.__cause__)) == (
        FileNotFoundError,
        2,
        str(error.__cause__),
    )
    for name, missed in ("lock", True), ("large", True), ("misspelt", False):
        with pytest.raises(AttributeError) as raised:
            getattr(again, name)
        assert bool(missed_part(raised.value)) is missed
    assert not missed_part(again)


def test_groups_validation_errors_and_local_classes_are_caught_again():
    class Local(KeyError):
        pass

    with pytest.raises(pydantic.ValidationError) as invalid:
        Age(years="many")
    group = replayed(ExceptionGroup("both", [Local((1, 2)), invalid.value]))
    local, validation = group.exceptions
    assert (group.message, type(local), local.args) == ("both", Local, ((1, 2),))
    assert type(validation) is pydantic.ValidationError
    assert [(each["type"], each["loc"], each["input"]) for each in validation.errors()] == [
        ("int_parsing", ("years",), "many")
    ]


def test_a_class_that_is_not_loaded_is_replaced_by_its_base():
    data = record_error(type("Gone1", (TimeoutError,), {})("late")).replace(b"Gone1", b"Gone2")
    assert repr(restore_error(data)) == "TimeoutError('late')"


def test_a_huge_error_keeps_only_its_class_and_the_start_of_its_text():
    error = ValueError("x" * 5000)
    vars(error).update({f"part{number}": bytes(16_000) for number in range(20)})
    again = replayed(error)
    assert (type(again), len(str(again)), hasattr(again, "part0")) == (ValueError, 4096, False)


class Patch(pydantic.BaseModel):
    name: str = ""
    colour: str = "red"


@dataclasses.dataclass
class Options:
    size: int = 1


CLIENT = object()
SMALL = Options(1)
LARGE = Options(2)


def test_only_completed_arguments_are_stored_and_unset_fields_stay_unset():
    def plain(number: int, patch: dict[str, int]) -> None: ...
    def first(patch: Patch, options: Options = SMALL, client: object = CLIENT) -> None: ...
    def second(patch: Patch, options: Options = LARGE, added: int = 7) -> None: ...

    assert fix_arguments(Signature(plain), msgspec.msgpack.encode({"patch": {}, "number": 1}), None).completion is None
    payload = b'{"patch": {"name": "a"}}'
    values, stored, is_volatile = fix_arguments(Signature(first), payload, None)
    assert (values["client"], is_volatile) == (CLIENT, False)
    assert fix_arguments(Signature(first), payload, stored).completion is None
    values = fix_arguments(Signature(second), payload, stored).values
    assert (values["patch"].model_fields_set, values["options"], values["added"]) == ({"name"}, Options(1), 7)


def test_the_results_of_an_old_history_are_ordered_by_their_ends_and_counted_by_their_names():
    legacy = LegacyResults()
    for revision, (key, kind, ended_ms) in enumerate([("a", "step", 9), ("b", "sleep", 5), (".c", "step", 7)]):
        legacy.add(f"step {key}", Entry(JobStep("charge", kind, "node", 1, ended_ms), b""), revision)
    step, sleep, inner = (legacy.find(f"step {key}") for key in ("a", "b", ".c"))
    assert sleep.ended < inner.ended < step.ended < (0, 0)
    assert (legacy.unreplayed(), legacy.has_step("charge"), legacy.has_step("mail")) == ([step], True, False)
    legacy.consume(inner)
    assert legacy.has_step("charge")
    legacy.consume(step)
    assert (legacy.unreplayed(), legacy.has_step("charge"), legacy.find("step a")) == ([], False, None)
