"""The parts of a replay that need no mesh: the identity of steps, recorded errors, arguments and old histories."""

import dataclasses
import datetime
import gc
import sys
import threading
import traceback
import urllib.error
from functools import partial

import msgspec
import pydantic
import pytest

from zmesh.functions.jobs.replay.arguments import decode_job_arguments
from zmesh.functions.jobs.replay.errors import UnrecordedValue, record_error, restore_error
from zmesh.functions.jobs.replay.history import Entry
from zmesh.functions.jobs.replay.legacy import LegacyResults
from zmesh.functions.jobs.replay.names import Names
from zmesh.functions.jobs.status import JobStep
from zmesh.functions.signatures import Signature
from zmesh.functions.steps import Step
from zmesh.serialization.recording.canonical import qualified_name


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


def test_an_argument_is_the_same_by_position_and_by_keyword():
    def post(text, /, *more, **options): ...

    assert identity(send, "u", 4) == identity(send, "u", retries=4) == identity(send, retries=4, user="u")
    assert identity(send, "u", 4) != identity(send, 4, "u")
    assert identity(post, 1, 2, a=3, b=4) == identity(post, 1, 2, b=4, a=3)
    calls = [((1, 2, 3), {}), ((1, 3, 2), {}), ((1, 2), {}), ((1,), {"text": 2}), ((2,), {"text": 2}), ((1,), {})]
    assert len({identity(post, *args, **kwargs) for args, kwargs in calls}) == len(calls)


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
        "ff2f476a20ee14e9ae84326147ce6a36",
        "346a36c0701f9a8b96af65920a2091bc",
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


@dataclasses.dataclass
class Reason:
    code: tuple


def replayed(error, step=None, missed=None):
    return restore_error(record_error(error), step, ([] if missed is None else missed).append)


def raised_by(step):
    with pytest.raises(Exception) as raised:  # noqa: PT011  # the caller checks it
        step()
    return raised.value


def test_an_error_keeps_its_class_text_attributes_notes_and_cause():
    error = Declined(datetime.date(2030, 1, 2), threading.Lock())
    error.__cause__ = FileNotFoundError(2, "gone", "a.txt")
    error.add_note("card 7")
    vars(error).update(small=bytes(16_000), reasons=[Reason((1,))], age=Age(years=3), inner=TimeoutError("late"))
    missed = []
    again = replayed(error, missed=missed)
    assert isinstance(again, Declined)
    assert (str(again), repr(again.inner), again.__notes__) == (str(error), "TimeoutError('late')", ["card 7"])
    assert (again.when, again.small, again.reasons, again.age) == (error.when, error.small, error.reasons, error.age)
    assert (type(again.__cause__), again.__cause__.errno, str(again.__cause__)) == (
        FileNotFoundError,
        2,
        str(error.__cause__),
    )
    assert (hasattr(again, "misspelt"), missed) == (False, [])


@pytest.mark.parametrize(
    "use",
    [bool, len, list, hash, vars, lambda x: x == 1, lambda x: isinstance(x, dict), lambda x: f"{x:3}"],
)
@pytest.mark.parametrize(
    "value", [threading.Lock(), bytes(17_000), type("Safe", (str,), {})("a")], ids=["lock", "large", "subclass"]
)
def test_a_part_of_an_error_that_was_not_recorded_can_only_be_printed(value, use):
    error = ValueError(1, value)
    error.part = value
    missed = []
    again = replayed(replayed(error), missed=missed)
    assert (again.args[0], f"{again.part}", repr(again.part), missed) == (1, str(value)[:4096], repr(value)[:4096], [])
    for part in again.part, again.args[1]:
        with pytest.raises(UnrecordedValue) as raised:
            use(part)
        assert raised.value.__cause__ is again
    assert missed == ["the attribute 'part' of a ValueError", "an argument of a ValueError"]


def test_an_error_that_delegates_to_a_lost_value_can_be_logged_and_inspected():
    missed = []
    again = replayed(error := urllib.error.HTTPError("url", 404, "gone", {}, None), missed=missed)
    error.close()
    assert traceback.format_exception(again) == ["urllib.error.HTTPError: HTTP Error 404: gone\n"]
    assert (type(again), again.code, hasattr(again, "misspelt"), missed) == (type(error), 404, False, [])
    with pytest.raises(UnrecordedValue):
        again.read()


def test_groups_and_validation_errors_are_caught_again():
    class Adult(pydantic.BaseModel):
        years: int = pydantic.Field(ge=18)
        name: str

        @pydantic.field_validator("name")
        @classmethod
        def refuse(cls, _name):
            raise ValueError("taken")

    invalid = raised_by(lambda: Adult(years=3, name="a"))
    group = replayed(ExceptionGroup("both", [KeyError((1, 2)), invalid]))
    key, validation = group.exceptions
    assert (group.message, type(key), key.args) == ("both", KeyError, ((1, 2),))
    assert (type(validation), str(validation)) == (pydantic.ValidationError, str(invalid))
    assert repr(validation.errors()) == repr(invalid.errors())


def failed_page(number, chars):
    error = ConnectionError(f"page {number}: " + "x" * chars)
    error.status = 502
    error.__cause__ = TimeoutError(number)
    return error


@pytest.mark.parametrize(
    ("levels", "count", "chars"), [(1, 40, 4000), (5, 3, 10), (100, 40, 4000), (2, 300, 15_000), (1, 1500, 10)]
)
def test_a_large_or_deep_group_keeps_its_members(levels, count, chars):
    members = [failed_page(number, chars) for number in range(count)]
    group = ExceptionGroup("pages " * 4000, members)
    for _ in range(levels - 1):
        group = ExceptionGroup("tasks", [group])
    missed = []
    again = replayed(replayed(group), missed=missed)
    for _ in range(levels - 1):
        (again,) = again.exceptions
    assert again.message == "pages " * 4000
    for member, original in zip(again.exceptions, members, strict=True):
        assert isinstance(member, ConnectionError)
        assert str(member) == str(original)[:4096]
        assert (member.status, member.__cause__.args) == (502, original.__cause__.args)
    assert missed == []


def test_a_group_beyond_the_limits_takes_little_space_and_is_not_rebuilt():
    large = ExceptionGroup("pages", [failed_page(number, 4000) for number in range(1100)])
    deep = KeyError()
    for _ in range(2000):
        deep = ExceptionGroup("tasks", [deep])
    for group in large, deep:
        assert len(record_error(group)) < 50_000
        with pytest.raises(TypeError, match="ExceptionGroup cannot be rebuilt"):
            replayed(group)


def test_a_member_can_have_its_own_group_as_its_cause():
    group = ExceptionGroup("tasks", [KeyError(1), KeyError(2)])
    group.exceptions[0].__cause__ = group
    assert replayed(group).exceptions[0].__cause__.message == "tasks"


def test_each_job_gets_its_own_local_class():
    def job():
        class Local(KeyError):
            pass

        def step():
            raise Local

        return Local, step

    jobs = [job(), job(), job()]
    assert [type(replayed(raised_by(step), step)) for _, step in jobs] == [local for local, _ in jobs]
    with pytest.raises(TypeError, match="Local of its exception is not loaded"):
        replayed(jobs[0][0]())


def test_a_class_that_a_step_defines_keeps_its_name_bases_and_properties():
    def step():
        class Private(ValueError, TimeoutError):
            code = 4

            @property
            def double(self):
                return 2 * self.code

        raise Private("late")

    data = record_error(raised_by(step))
    gc.collect()
    again = restore_error(data, step, print)
    assert (repr(again), again.code, again.double) == ("Private('late')", 4, 8)
    assert type(again).__bases__ == (ValueError, TimeoutError)


def fetch_lazily():
    from lazy_shop import errors  # the test makes this package

    raise errors.HTTPError(404)


def test_only_a_module_that_the_step_imports_is_imported_for_its_error(tmp_path, monkeypatch):
    def step():
        fetch_lazily()

    def forget_package():
        for name in "lazy_shop", "lazy_shop.errors":
            sys.modules.pop(name, None)
        gc.collect()

    (tmp_path / "lazy_shop").mkdir()
    (tmp_path / "lazy_shop/errors.py").write_text("class HTTPError(OSError): ...")
    monkeypatch.syspath_prepend(tmp_path)
    data = record_error(raised_by(step))
    forget_package()
    with pytest.raises(TypeError, match=r"the class lazy_shop\.errors\.HTTPError of its exception is not loaded"):
        restore_error(data, send, print)
    assert "lazy_shop" not in sys.modules
    again = restore_error(data, step, print)
    assert type(again) is sys.modules["lazy_shop.errors"].HTTPError is not urllib.error.HTTPError
    forget_package()


def test_a_class_is_found_after_it_has_moved_within_its_package():
    moved = type("Moved1", (Exception,), {"__module__": "shop.new"})
    data = record_error(moved()).replace(b"shop.new", b"shop.old")
    assert type(restore_error(data, None, print)) is moved


def test_a_cause_whose_class_is_not_loaded_keeps_its_name_and_base():
    error = ValueError()
    error.__cause__ = type("Gone1", (TimeoutError,), {})("late")
    cause = restore_error(record_error(error).replace(b"Gone1", b"Gone2"), None, print).__cause__
    assert (repr(cause), isinstance(cause, TimeoutError)) == ("Gone2('late')", True)


def test_a_huge_error_keeps_only_its_class_and_the_start_of_its_text():
    error = ValueError("x" * 5000)
    vars(error).update({f"part{number}": bytes(16_000) for number in range(20)})
    again = replayed(error)
    assert (isinstance(again, ValueError), len(str(again))) == (True, 4096)
    with pytest.raises(UnrecordedValue):
        len(again.part0)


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

    assert (
        decode_job_arguments(
            Signature(plain), msgspec.msgpack.encode({"patch": {}, "number": 1}), None
        ).defaults_to_store
        is None
    )
    payload = b'{"patch": {"name": "a"}}'
    values, stored, is_volatile = decode_job_arguments(Signature(first), payload, None)
    assert (values["client"], is_volatile) == (CLIENT, False)
    assert decode_job_arguments(Signature(first), payload, stored).defaults_to_store is None
    values = decode_job_arguments(Signature(second), payload, stored).values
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
