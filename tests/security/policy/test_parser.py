"""``policy.toml``: mistakes are errors with their place, examples are checked, and files come as people save them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from zmesh.errors import ConfigurationError
from zmesh.security.policy.parser import (
    PolicyError,
    read_policy,
    strip_rule_prefixes,
)
from zmesh.security.policy.rules import Act
from zmesh.security.policy.sentences import ask_policy, parse_sentence

GOOD = """\
[robots]
nodes = ["vacuum", "mower"]
may.offer = ["clean"]
may.ask = [
  "map",  # "map" is asked for often
]

[hub]
nodes = ["hub"]
may.offer = "map"
may.publish-to = ["control.>"]

examples = ["robots may ask map", "vacuum may not publish to control.door"]
"""


def problems(text: str) -> list[tuple[int | str, str]]:
    """The place of each problem, which is a line or a key, and its text."""
    with pytest.raises(PolicyError) as caught:
        read_policy(text.encode())
    return [(problem.line or problem.key, problem.text) for problem in caught.value.problems]


@pytest.mark.parametrize(
    ("old", "new", "place", "advice"),
    [
        ("may.offer", "may.ofer", "robots.may.ofer", "did you mean may.offer"),
        ("may.offer", "offer", "robots.offer", "write may.offer"),
        ("nodes", "node", "robots.node", "did you mean nodes"),
        ('["vacuum", "mower"]', '"vacuum, mower"', "robots.nodes", "quote each one separately"),
        ('nodes = ["vacuum", "mower"]', 'roles = "guest, staff"', "robots.roles", "quote each one separately"),
        ('may.ask = [\n  "map",', 'may.offer = [\n  "map",', 6, "duplicate"),
        ('["clean"]', "[]", "robots.may.offer", "empty"),
        ('["clean"]', '[""]', "robots.may.offer", "must not be empty"),
        ('["clean"]', "[7]", "robots.may.offer", "quoted"),
        ('["clean"]', "clean", 3, "quoted"),
        ('["vacuum", "mower"]', "[]", "robots.nodes", "empty"),
        ('"mower"]', '"mow*"]', "robots.nodes", "Use a role"),
        ('nodes = ["vacuum", "mower"]\n', "", "robots", "has no members"),
        (
            'nodes = ["vacuum", "mower"]',
            'capabilities = ["claen"]',
            "robots.capabilities",
            "[robots] would have no members",
        ),
        ('["clean"]', '["#"]', "robots.may.offer", "write '>'"),
        ('  "map",', '  "mapp",', "robots.may.ask", "did you mean 'map'"),
        ('"control.>"', '"control.#"', "hub.may.publish-to", "write '>'"),
        ('"control.>"', '"control.door*"', "hub.may.publish-to", "a whole token"),
        ('"control.>"', '"#control"', "hub.may.publish-to", "without '#'"),
        ("may.publish-to = ", "may.send-to = ", "hub.may.send-to", "wildcards are not allowed here"),
        ("may.publish-to", "may.do", "hub.may.do", "everything"),
        ("may.publish-to", "may.read", "hub.may.read", "no machine is allowed to store the keys that hub may read"),
        ("may.publish-to", "may.write", "hub.may.write", 'may.read = [">"] and may.write = [">"]'),
        ('may.publish-to = ["control.>"', 'may.lock = ["door/front"', "hub.may.lock", "use 'door.front'"),
        ("robots may ask", "robot may ask", "hub.examples", "did you mean 'robots'"),
        ("robots may ask", "robots can ask", "hub.examples", "cannot parse the statement"),
        ("robots may ask map", "robots may ask lights", "hub.examples", 'may.ask = ["lights"] in [robots]'),
        ("vacuum may not", "hub may not", "hub.examples", "hub.may.publish-to says that hub may publish to control.>"),
        ("robots may ask map", "robots may ask", "hub.examples", "has no target"),
        ("robots may ask map", "robots may administer map", "hub.examples", "'administer' takes none"),
        ("robots may ask map", "robots may send to hubs", "hub.examples", "unknown party 'hubs'"),
        ('may.publish-to = ["control.>"', 'may.send-to = ["robot"', "hub.may.send-to", "unknown party 'robot'"),
        ('"control.>"', '"control..door"', "hub.may.publish-to", "an empty token"),
        ('"control.>"', '">.door"', "hub.may.publish-to", "so it must come last"),
        ('"mower"]', '"mower/2"]', "robots.nodes", "not a machine name"),
        ('nodes = ["vacuum", "mower"]', f'roles = ["{"r" * 200}"]', "robots.roles", "can have at most"),
        ("[robots]", "[everyone]", "everyone", "always means the whole mesh"),
        ("[robots]", "[not]", "not", "invalid section name"),
        ("[hub]", "[robots]", 8, "duplicate"),
        ("[hub]", "[[hub]]", "hub", "single brackets"),
        ('"map",  #', "\u201cmap\u201d,  #", 5, "with straight ones"),
    ],
)
def test_a_mistake_is_an_error_with_its_place_and_what_to_write(
    old: str, new: str, place: int | str, advice: str
) -> None:
    assert old in GOOD
    found = problems(GOOD.replace(old, new, 1))
    assert any(at == place and advice in text for at, text in found), found


def test_a_policy_that_allows_nothing_is_an_error() -> None:
    assert "the policy is empty" in problems("")[0][1]
    assert "the policy is empty" in problems('[robots]\nnodes = ["vacuum"]\n')[0][1]


def test_administration_and_everything_are_given_in_words_alone() -> None:
    assert problems('[a]\nroles = ["a"]\nmay.administer = false\n')[0][0] == "a.may.administer"
    assert problems('[a]\nroles = ["a"]\nmay.do = true\n')[0][0] == "a.may.do"
    policy = read_policy(b'[a]\nroles = ["a"]\nmay.do = "everything"\n')
    assert {grant.act for grant in policy.grants} == set(Act) - {Act.WATCH}  # ``SUBSCRIBE`` includes it.


ALL = '[everyone]\nmay.do = "everything"\n'


def test_what_happens_without_an_audit_log_is_one_of_two_words() -> None:
    assert read_policy(f'when-audit-fails = "refuse"\n{ALL}'.encode()).needs_audit
    assert not read_policy(f'when-audit-fails = "go on"\n{ALL}'.encode()).needs_audit
    assert not read_policy(ALL.encode()).needs_audit
    ((key, text),) = problems(f"when-audit-fails = true\n{ALL}")
    assert (key, 'write when-audit-fails = "refuse"' in text) == ("when-audit-fails", True)


def test_values_that_must_be_sealed_are_named_by_their_keys() -> None:
    policy = read_policy(f'must-be-sealed = ["secrets/>", "door"]\n{ALL}'.encode())
    keys = ("secrets/a", "secrets/a/b", "door", "secrets", "doors", "open")
    assert [policy.needs_seal(key) for key in keys] == [True, True, True, False, False, False]
    assert "is an empty list" in problems(f"must-be-sealed = []\n{ALL}")[0][1]
    assert "must be a whole token" in problems(f'must-be-sealed = ["secret*"]\n{ALL}')[0][1]


def test_messages_that_must_be_sealed_are_named_by_their_groups() -> None:
    policy = read_policy(f'must-publish-sealed = ["alarms.>", "door"]\n{ALL}'.encode())
    groups = ("alarms.fire", "alarms.fire.hall", "door", "alarms", "doors", "news")
    assert [policy.needs_sealed_messages(group) for group in groups] == [True, True, True, False, False, False]
    assert not read_policy(ALL.encode()).needs_sealed_messages("door")
    assert "is an empty list" in problems(f"must-publish-sealed = []\n{ALL}")[0][1]


def test_agents_that_are_known_by_what_they_can_do_cannot_let_others_offer() -> None:
    text = '[a]\ncapabilities = ["plan"]\nmay.offer = ["plan"]\n'
    assert "nodes or roles" in problems(text)[0][1]


def test_may_not_with_a_pattern_means_nothing_of_it() -> None:
    text = '[a]\nroles = ["a"]\nmay.publish-to = ["control.door"]\nexamples = ["a may not publish to control.>"]\n'
    assert problems(text)[0][0] == "a.examples"


def test_all_mistakes_are_reported_at_once() -> None:
    found = problems(GOOD.replace("offer", "ofer").replace("control.>", "#"))
    assert [key for key, _ in found] == ["robots.may.ofer", "hub.may.ofer", "hub.may.publish-to", "robots.may.ask"]


@pytest.mark.parametrize(
    "saved",
    [
        GOOD.encode("utf-8-sig"),
        GOOD.replace("\n", "\r\n").encode(),
        GOOD.replace("\n", "\r").encode(),
        re.sub("^may", "\tmay", GOOD, flags=re.MULTILINE).replace(" = ", "\t=\t").encode(),
        GOOD.rstrip("\n").encode(),
    ],
    ids=["bom", "crlf", "cr", "tabs", "no-last-newline"],
)
def test_files_as_people_save_them(saved: bytes) -> None:
    assert [str(grant) for grant in read_policy(saved).grants] == [str(g) for g in read_policy(GOOD.encode()).grants]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1", "cp1252"])
def test_another_encoding_is_a_clear_error(encoding: str) -> None:
    with pytest.raises(PolicyError, match=r"save (it|the file) as UTF-8"):
        read_policy(GOOD.replace("mower", "m\u00e4her").encode(encoding))


def test_what_is_too_large_or_too_deep_is_a_clear_error() -> None:
    with pytest.raises(PolicyError, match="at most"):
        read_policy(b"#" * 300_000)
    with pytest.raises(PolicyError, match="nested"):
        read_policy(b"a=" + b"[" * 100_000)


def test_the_error_names_the_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"^rules\.toml:1: "):
        read_policy(b"[a", "rules.toml")


def test_a_key_has_one_name_however_the_file_spells_it() -> None:
    text = '\n"robots" . nodes = [\n# "x"\n\'vacuum\',\n\n"""mower""" ]\nrobots.may = { offer = ["clean"] }\n'
    policy = read_policy(text.encode())
    assert [grant.key for grant in policy.grants] == ["robots.may.offer"]
    assert problems('["two\\nlines"]\nnodes = "a"')[0][0] == "'two\\nlines'"


HOUSE = """\
[hub]
nodes = ["hub"]
may.do = "everything"

[robots]
roles = ["robot"]
may.offer = ["clean"]
may.ask = ["clean"]

[cleaners]
capabilities = ["clean"]

[guests]
roles = ["guest"]
may.send-to = [{to}]
"""


@pytest.mark.parametrize(
    ("to", "sentence", "key"),
    [
        ('"robots"', "hub may send to robots", "hub.may.do"),  # they belong to everyone
        ('"everyone"', "guests may send to robots", "guests.may.send-to"),
        ('"cleaners"', "guests may ask clean", "guests.may.send-to"),  # whoever may send to an agent can ask it
        ('"everyone"', "guests may ask clean", "guests.may.send-to"),
        ('"robots"', "guests may ask clean", ""),  # the hub may have such agents too
        ('"robots"', "guests may ask map", ""),
    ],
)
def test_who_may_send_to_a_party_may_ask_its_agents(to: str, sentence: str, key: str) -> None:
    text = HOUSE.format(to=to)
    policy = read_policy(text.encode())
    answer = ask_policy(policy, parse_sentence(sentence, policy))
    assert answer.is_allowed is bool(key)
    if key:
        assert [grant.key for grant in answer.grants] == [key]
        example = sentence.replace("may", "may not")
        assert f"{key} says" in problems(f'{text}examples = ["{example}"]')[0][1]


def test_what_may_be_asked_in_part_is_no_example_of_what_may_not(tmp_path: Path) -> None:
    text = HOUSE.format(to='"robots"') + 'examples = ["guests may not ask clean"]'
    assert problems(text) == [
        (
            "guests.examples",
            "the example 'guests may not ask clean' fails: guests.may.send-to says that guests may send to robots",
        )
    ]
    assert read_policy(text.encode(), is_signed=True).examples == 1  # A stored policy stays in force.


WATCHERS = """screens.may.watch = "a"
screens.roles = ["screen"]
[walls]
roles = ["wall"]
may."watch" = [  # a comment
  "b",
  "c.>"
]
may.publish-to = ["watch"]
[panels]
roles = ["panel"]
[panels.may]
watch = ["d"]"""


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_a_stored_policy_with_prefixed_watch_rules_is_read(start: bytes, ending: str) -> None:
    lines = WATCHERS.split("\n")
    first = lines.index('may."watch" = [  # a comment')
    watching = {*range(first, first + 4), len(lines) - 1}
    prefixed = [f"#[zmesh 0.7+] {line}" if index in watching else line for index, line in enumerate(lines)]
    stored = start + ending.join(prefixed).encode()
    text = start + ending.join(lines).encode()
    assert strip_rule_prefixes(stored) == text
    assert read_policy(stored).grants == read_policy(text).grants


def test_watch_rule_may_be_in_an_inline_table() -> None:
    policy = read_policy(b'[everyone]\nmay = { watch = ["a"], publish-to = ["a"] }\n')
    assert list(map(str, policy.grants)) == ["everyone may watch a", "everyone may publish to a"]


def test_watch_rule_without_a_publisher_is_an_error() -> None:
    assert "nothing to watch" in problems('[everyone]\nmay.watch = ["a"]\n')[0][1]


def test_subscribing_includes_watching_but_not_the_reverse() -> None:
    examples = ["a may watch x", "a may not subscribe to x", "a may watch y.z", "a may not watch z"]
    text = f'[a]\nroles = ["a"]\nmay.watch = ["x"]\nmay.subscribe-to = ["y.>"]\nexamples = {examples}\n'
    assert read_policy(text.encode()).examples == 4
