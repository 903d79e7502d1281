"""A policy beside another, the difference between two, the history, and the lines that refusals advise."""

from __future__ import annotations

import base64
import random
import zlib
from itertools import count

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.security.policy.test_enforcer import Mesh
from zmesh.base.records import AgentRecord
from zmesh.errors import Refused
from zmesh.security import Act, PolicyError
from zmesh.security.policy.diff import compare_policies
from zmesh.security.policy.dry_run import MARK, join_texts, split_text, texts_of
from zmesh.security.policy.history import MAX_VERSIONS
from zmesh.security.policy.parser import MAX_POLICY_BYTES, read_policy
from zmesh.security.policy.rules import PatternIndex, covers, overlaps, words_of
from zmesh.security.policy.sentences import ask_policy, parse_sentence

HUBS = '[hubs]\nroles = ["hub"]\nmay.do = "everything"\n'


def guests(*lines: str) -> bytes:
    return "\n".join((HUBS, '[guests]\nroles = ["guest"]', *lines)).encode()


# -- observing ---------------------------------------------------------------------------------------------------------

TEXTS = st.lists(st.sampled_from([b"a\n", b"b\r\n", b"\r", b"c", b"\n", b"\xc3\xa4"]), min_size=1).map(b"".join)


@settings(max_examples=40)
@given(TEXTS, TEXTS)
def test_both_texts_come_out_of_an_order_as_they_went_in(in_force, observed):
    assert split_text(join_texts(in_force, observed)) == (in_force, observed)


def test_a_version_that_knows_no_observed_policy_reads_the_one_in_force():
    in_force = guests('may.ask = ["map"]')
    assert read_policy(join_texts(in_force, guests('may.do = "everything"'))).grants == read_policy(in_force).grants


def test_a_change_fits_beside_a_policy_near_the_limit_and_another_policy_is_refused():
    chance = random.Random(0)
    one, other = (b"".join(b"# %0125x\n" % chance.getrandbits(500) for _ in range(2046)) for _ in range(2))
    changed = b"first\n" + one[128:-128] + b"last\n"
    assert split_text(join_texts(one, changed))[1] == changed
    with pytest.raises(PolicyError, match="observe fewer changes"):
        join_texts(one, other)


@pytest.mark.parametrize("pieces", [None, "text", [(0, 1)] * (MAX_POLICY_BYTES // 1000 + 1)])
def test_a_comment_that_is_no_policy_is_only_a_comment(pieces):
    encoded = b"?" if pieces is None else base64.b64encode(zlib.compress(msgspec.msgpack.encode(pieces)))
    text = b"#" * 1000 + MARK + encoded
    assert split_text(text) == (text, b"")


def test_observing_does_not_outrank_a_policy_that_this_machine_has_missed(founder):
    desk, old = founder.administration(), guests('may.ask = ["map"]')
    desk.put_policy(old, (), 1000, is_observed=False)
    order = desk.put_policy(guests('may.ask = ["doors"]'), (), 3000, is_observed=True)
    assert (texts_of(order)[0], founder.policy()) == (old, old)
    assert order.number < 2000, "when another machine applied one"
    assert desk.put_policy(order.text, (), 4000, is_observed=False).text == old, "a copied order starts no dry run"


# -- the history -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_machine_keeps_the_last_policies_that_were_in_force(founder):
    desk, times = founder.administration(), count(1000, 10)
    for number in range(MAX_VERSIONS + 2):
        desk.put_policy(guests(f'may.ask = ["{number}"]'), (), next(times), is_observed=False)
    desk.put_policy(guests('may.ask = ["tried"]'), (), next(times), is_observed=True)
    assert founder.open_rulings().history.numbers()[-MAX_VERSIONS:-1] == list(range(1030, 1520, 10))


# -- differences -------------------------------------------------------------------------------------------------------


def changes(old: bytes, new: bytes) -> list[str]:
    return compare_policies(*(read_policy(text) if text else None for text in (old, new)))


def test_a_difference_names_rights_and_not_lines():
    wide, narrow = guests('may.read = ["rooms.>"]', "may.administer = true"), guests('may.read = ["rooms.hall"]')
    assert changes(wide, narrow) == ["guests may no longer read all of rooms.>", "guests may no longer administer"]
    assert changes(narrow, guests("# the same", '[everyone]\nmay.read = ["rooms.hall"]')) == [
        "everyone may now read rooms.hall"
    ]
    assert changes(narrow, b"# a comment\n" + narrow) == []


def test_a_difference_names_members_and_settings():
    old = guests('may.ask = ["map"]')
    new = b'must-be-sealed = ["door/>"]\nwhen-audit-fails = "refuse"\n' + old.replace(b'"guest"', b'"visitor"')
    assert changes(old, new) == [
        "the role guest no longer belongs to guests",
        "values of door/> must now be sealed",
        "a node must now refuse everything while its audit log fails",
        "the role visitor now belongs to guests",
    ]
    assert "everyone may now do everything" in changes(old, b"")


# -- the index of patterns ---------------------------------------------------------------------------------------------

PATTERNS = st.tuples(st.lists(st.sampled_from("ab*"), max_size=2), st.sampled_from("ab*>"), st.sampled_from("./")).map(
    lambda parts: words_of(Act.READ, parts[2].join((*parts[0], parts[1])))
)


@settings(max_examples=40)
@given(st.lists(PATTERNS, max_size=8), PATTERNS)
def test_the_index_finds_what_a_comparison_with_each_pattern_finds(patterns, wanted):
    index = PatternIndex(patterns)
    assert sorted(index.overlapping(wanted)) == [at for at, each in enumerate(patterns) if overlaps(each, wanted)]
    assert (index.covering(wanted) is not None) == any(covers(each, wanted) for each in patterns)


# -- advice ------------------------------------------------------------------------------------------------------------

WORDS = st.sampled_from(["a", "rooms", "*", ">", "#", "+", "a*b", 'say "hi"', "back\\slash", " b", "b ", "\t", "ä😀"])
KEYS = st.lists(st.tuples(WORDS, st.sampled_from("./")), max_size=2).flatmap(
    lambda parts: WORDS.map(lambda last: "".join(map("".join, parts)) + last)
)


def advised(attempt) -> Mesh:
    """A guest after the line was added that its refusal has advised."""
    mesh = Mesh()
    mesh.tell("here", AgentRecord(1), role=b"guest")
    mesh.access.install(read_policy(guests()))
    with pytest.raises(Refused) as refusal:
        attempt(mesh.access)
    mesh.access.install(read_policy(guests(str(refusal.value).rpartition("needs the line ")[2])))
    attempt(mesh.access)
    return mesh


@settings(max_examples=60)
@given(st.sampled_from([act for act in Act if act is not Act.SEND]), KEYS, st.booleans())
def test_the_line_that_a_refusal_advises_allows_the_act(act, name, is_token):
    target = ">" if act is Act.ADMINISTER else name.replace("/", ".") if act is Act.LOCK else name
    advised(lambda access: access.check_roles(("guest",), act, target) if is_token else access.check(act, target))


@settings(max_examples=25)
@given(KEYS, st.sampled_from(["", ".", "/"]))
def test_the_line_that_is_advised_for_a_prefix_allows_all_its_keys(name, end):
    mesh = advised(lambda access: access.check_below(Act.READ, name + end))
    assert mesh.access.allows(Act.READ, f"{name}{end}hall/door")


def test_advice_says_what_other_machines_need_and_names_a_party_that_can_have_the_line():
    text = b'[guests]\ncapabilities = ["map"]\nnodes = ["phone"]\n[phones]\nnodes = ["phone"]\nmay.offer = ["map"]\n'
    policy = read_policy(text)

    def missing(question: str) -> str:
        return ask_policy(policy, parse_sentence(question, policy)).missing

    assert missing("phone administer") == "may.administer = true in [phones]"
    assert missing("phone ask doors").endswith('with may.offer = ["doors"] for the machines that serve it')
    assert missing("phone lock door").endswith("for the machines that store shared state")


def test_a_node_that_joins_waits_while_a_new_policy_is_read():
    mesh = Mesh()
    mesh.access.begin_policy_change({"hub"})
    assert (mesh.access.may_send("hub", 5, 1), mesh.access.may_send("phone", 8, 1)) == (True, None)
    assert (mesh.access.may("phone", Act.READ, "k"), mesh.access.may_on_some_target("phone", Act.READ)) == (None, False)
    mesh.access.install(None)
    assert mesh.access.may_send("phone", 8, 1)
