"""How a listed exception is packed by the worker, and rebuilt by the caller."""

import datetime
import errno
import threading

import msgspec
import pytest

import zmesh
from zmesh.base.limits import MAX_FAILURE_DETAILS_BYTES
from zmesh.functions.exceptions import Details, attribute_hints, attributes_of, expected_error, own_error

pytestmark = pytest.mark.computes


class ShopError(Exception):
    pass


class Late(ShopError):
    due: datetime.date

    def __init__(self, due, since: datetime.date):
        super().__init__("late")
        self.due = due
        self.since = since


class Locked(ShopError):
    def __init__(self):
        self.lock = threading.Lock()

    def __str__(self):
        return f"locked: {self.lock.locked()}"


def failure_of(name, text="", details=b""):
    failure = zmesh.HandlerFailed(name, text, is_expected=True)
    failure.details = details if isinstance(details, bytes) else msgspec.msgpack.encode(details)
    return failure


def details_of(error, *listed):
    return msgspec.msgpack.decode(expected_error(error, listed).details, type=Details)


def sent(error, *listed):
    expected = expected_error(error, listed)
    return own_error(failure_of(expected.error_type, expected.error_text, expected.details), listed)


def test_an_error_is_named_by_the_nearest_listed_class_and_arrives_with_its_own():
    day = datetime.date(2030, 1, 2)
    assert expected_error(Late(day, day), (KeyError, Exception, ShopError)).error_type == "ShopError"
    error = sent(Late(day, day), ShopError)
    assert (type(error), error.args, error.due, error.since) == (Late, ("late",), day, day)


def test_the_details_are_an_array():
    assert msgspec.msgpack.decode(expected_error(KeyError(), (KeyError,)).details)[0] == [["builtins", "KeyError"]]


def test_an_attribute_that_does_not_fit_its_annotation_arrives_as_a_plain_value():
    assert sent(Late("soon", 7), Late).due == "soon"


def test_an_annotation_that_cannot_be_resolved_is_ignored():
    class Odd(Exception):
        code: "Missing"  # noqa: F821  # as under TYPE_CHECKING

        def __init__(self, size: int):
            pass

    assert attribute_hints(Odd) == {"size": int}


def test_the_slots_of_built_in_errors_arrive_unless_they_are_unset():
    error = sent(FileNotFoundError(errno.ENOENT, "gone", "a.txt"), OSError)
    assert (type(error), error.errno, error.filename, str(error)) == (
        FileNotFoundError,
        2,
        "a.txt",
        "[Errno 2] gone: 'a.txt'",
    )
    assert dict(attributes_of(AttributeError("no", name="size", obj=[]))) == {"name": "size"}
    assert dict(attributes_of(ImportError("no", path="a"))) == {"msg": "no", "path": "a"}


def test_the_slots_of_other_errors_arrive_whatever_they_hold():
    class Slotted(Exception):
        __slots__ = ("empty", "obj", "unset")

    error = Slotted()
    error.empty = None
    error.obj = 7
    error.add_note("stays here")
    for module in ("app", "shop"):
        Slotted.__module__ = module
        assert dict(attributes_of(error)) == {"empty": None, "obj": 7}


def test_an_error_whose_text_needs_what_cannot_be_sent_keeps_its_text_and_class():
    first, second = sent(Locked(), ShopError), sent(Locked(), ShopError)
    assert (isinstance(first, Locked), type(first).__name__, str(first)) == (True, "Locked", "locked: False")
    assert type(first) is type(second)
    assert Locked.__subclasses__() == [type(first)]


def test_details_are_sent_up_to_their_limit():
    def details(size):
        return expected_error(KeyError(bytes(size)), (KeyError,)).details

    largest = 1000 + MAX_FAILURE_DETAILS_BYTES - len(details(1000))
    assert len(details(largest)) == MAX_FAILURE_DETAILS_BYTES
    for size in (largest + 1, 2 * largest):
        assert msgspec.msgpack.decode(details(size), type=Details) == Details([("builtins", "KeyError")])


def test_an_ancestry_is_cut_after_32_classes():
    kind = base = type("Base", (Exception,), {})
    for number in range(40):
        kind = type(f"Level{number}", (kind,), {})
    assert len(details_of(kind(), base).classes) == 32


@pytest.mark.parametrize("details", [b"", b"\xc1", b"\x07", b"\x91\x91\x92\xa1\xff\xa0", Details([], b"\x07")])
def test_without_usable_details_the_name_and_the_text_are_enough(details):
    error = own_error(failure_of("ShopError", "closed", details), (ShopError,))
    assert (type(error), error.args) == (ShopError, ("closed",))


def test_the_module_decides_between_namesakes():
    kinds = tuple(type("Twin", (Exception,), {"__module__": module}) for module in "abc")
    for module, expected in (("a", 0), ("b", 1), ("c", 2), ("other", 0)):
        assert type(own_error(failure_of("Twin", "", Details([(module, "Twin")])), kinds)) is kinds[expected]


def test_what_the_caller_does_not_list_stays_a_failure():
    unexpected = zmesh.HandlerFailed("ShopError", "")
    assert own_error(unexpected, (ShopError,)) is unexpected
    for name, listed in (("A", ShopError), ("Z", ShopError), ("StopIteration", StopIteration)):
        failure = failure_of(name)
        assert own_error(failure, (listed,)) is failure


def test_a_class_that_cannot_be_built_gives_way_to_its_base():
    details = Details([("builtins", "ExceptionGroup"), ("builtins", "Exception")])
    assert type(own_error(failure_of("Exception", "", details), (ExceptionGroup, Exception))) is Exception


def test_a_worker_sets_no_method_and_nothing_that_is_read_only():
    class Guarded(OSError):
        @property
        def fixed(self):
            return "mine"

    names = ["__doc__", "add_note", "fixed", "characters_written", "kept"]
    attributes = dict.fromkeys(names, zmesh.pack("theirs"))
    error = own_error(failure_of("Guarded", "", Details([], None, {"broken": b"\xc1"} | attributes)), (Guarded,))
    assert (vars(error), error.fixed) == ({"kept": "theirs"}, "mine")
