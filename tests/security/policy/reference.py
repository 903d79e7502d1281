"""A slow and obvious evaluator of policies, and random policies and requests on which the real one must agree with it.

It reads TOML's tables afresh for each request, and decides about a pattern by trying all short names that it matches.

    python -m tests.security.policy.reference --requests 1000000
"""

from __future__ import annotations

import argparse
import itertools
import random
import time
import tomllib
from collections.abc import Iterator
from typing import Any

from zmesh.security.policy.parser import PolicyError, read_policy
from zmesh.security.policy.rules import Act, Actor

KEYS = {
    "offer": Act.OFFER,
    "ask": Act.ASK,
    "send-to": Act.SEND,
    "publish-to": Act.PUBLISH,
    "subscribe-to": Act.SUBSCRIBE,
    "watch": Act.WATCH,
    "read": Act.READ,
    "write": Act.WRITE,
    "lock": Act.LOCK,
}
NODES, ROLES = ["desk", "hub", "door"], ["guest", "staff"]
WORDS = ["a", "b", "c"]
MOST_WORDS = 3  # of a random name or pattern
SHORT_NAMES = [".".join(words) for n in range(1, MOST_WORDS + 2) for words in itertools.product(WORDS, repeat=n)]


# -- the evaluator -----------------------------------------------------------------------------------------------------


def is_matched(pattern: str, name: str) -> bool:
    """Word by word, from the front."""
    first, _, rest = pattern.partition(".")
    word, dot, more = name.partition(".")
    if first == ">":
        return True
    if first not in ("*", word):
        return False
    if not rest or not dot:
        return not rest and not dot
    return is_matched(rest, more)


def is_covered(pattern: str, wanted: str) -> bool:
    """Whether all that ``wanted`` stands for is matched."""
    if "*" not in wanted and ">" not in wanted:
        return is_matched(pattern, wanted)
    return all(is_matched(pattern, name) for name in SHORT_NAMES if is_matched(wanted, name))


def belongs(name: str, table: dict[str, Any], node: str, roles: tuple[str, ...], capabilities: tuple[str, ...]) -> bool:
    return (
        name == "everyone"
        or node.split("/")[0] in table.get("nodes", [])
        or bool(set(roles) & set(table.get("roles", [])))
        or bool(set(capabilities) & set(table.get("capabilities", [])))
    )


class Reference:
    """Answers as ``Policy`` does, with True and False in the place of grants."""

    def __init__(self, text: str) -> None:
        self.tables: dict[str, Any] = tomllib.loads(text)

    def effective(self, node: str, roles: tuple[str, ...], claimed: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(each for each in claimed if self.may(node, roles, (), Act.OFFER, each))

    def may(self, node: str, roles: tuple[str, ...], capabilities: tuple[str, ...], act: Act, target: str) -> bool:
        for name, table in self.tables.items():
            if not belongs(name, table, node, roles, capabilities):
                continue
            may = table.get("may", {})
            if may.get("do") == "everything" or (act is Act.ADMINISTER and may.get("administer")):
                return True
            for key, listed in may.items():
                is_relevant = KEYS.get(key) is act or (act is Act.WATCH and key == "subscribe-to")
                if is_relevant and any(is_covered(pattern, target) for pattern in listed):
                    return True
        return False

    def may_send(self, sender: Actor, receiver: Actor) -> bool:
        who = (sender.node, sender.roles, sender.capabilities)
        if any(self.may(*who, Act.ASK, capability) for capability in receiver.capabilities):
            return True
        return any(
            belongs(name, self.tables.get(name, {}), receiver.node, receiver.roles, receiver.capabilities)
            and any(
                name in table.get("may", {}).get("send-to", []) or table.get("may", {}).get("do")
                for each, table in self.tables.items()
                if belongs(each, table, *who)
            )
            for name in [*self.tables, "everyone"]
        )


# -- random policies and requests --------------------------------------------------------------------------------------


def draw_name(draw: random.Random, wildcards: float) -> str:
    words = [draw.choice(WORDS) for _ in range(draw.randint(1, MOST_WORDS))]
    words = ["*" if draw.random() < wildcards else word for word in words]
    if draw.random() < wildcards:
        words[-1] = ">"
    return ".".join(words)


def draw_list(draw: random.Random, choices: list[str]) -> str:
    return str(draw.sample(choices, draw.randint(1, len(choices))))


def draw_policy(draw: random.Random) -> str:
    """A policy of up to six parties. Those that are not accepted are for the tests of errors."""
    while True:
        names = [
            *draw.sample(["p", "q", "r", "s", "t"], draw.randint(1, 5)),
            *draw.sample(["everyone"], draw.randint(0, 1)),
        ]
        text = "".join(_draw_party(draw, name, names) for name in names)
        try:
            read_policy(text.encode())
        except PolicyError:
            continue
        return text


def _draw_party(draw: random.Random, name: str, names: list[str]) -> str:
    lines = [f"[{name}]"]
    is_of_agents = name != "everyone" and draw.random() < 0.3
    if is_of_agents:
        lines.append(f"capabilities = {draw_list(draw, WORDS)}")
    elif name != "everyone":
        lines += draw.sample(
            [f"nodes = {draw_list(draw, NODES)}", f"roles = {draw_list(draw, ROLES)}"], draw.randint(1, 2)
        )
    if draw.random() < 0.05 and not is_of_agents:
        return "\n".join([*lines, 'may.do = "everything"', ""])
    for key in draw.sample(list(KEYS), draw.randint(1, len(KEYS))):
        if key == "send-to":
            lines.append(f"may.{key} = {draw_list(draw, [*names])}")
        elif key != "offer" or not is_of_agents:
            lines.append(f"may.{key} = {[draw_name(draw, 0.3) for _ in range(draw.randint(1, 3))]}")
    if draw.random() < 0.2 and not is_of_agents:
        lines.append("may.administer = true")
    return "\n".join([*lines, ""])


def draw_actor(draw: random.Random) -> tuple[str, tuple[str, ...], tuple[str, ...]]:
    node = draw.choice([*NODES, "stranger"]) + draw.choice(["", "", "/2"])
    roles = tuple(draw.sample(ROLES, draw.randint(0, 2)))
    return node, roles, tuple(draw.sample([*WORDS, "a.b"], draw.randint(0, 3)))


def compare(seed: int, requests: int) -> Iterator[str]:
    """How the two differ about the requests of one random policy."""
    draw = random.Random(seed)
    text = draw_policy(draw)
    policy, reference = read_policy(text.encode()), Reference(text)
    for _ in range(requests):
        drawn = draw_actor(draw), draw_actor(draw)
        sender, receiver = (policy.actor(*each) for each in drawn)
        expected = [reference.effective(*each) for each in drawn]
        if [sender.capabilities, receiver.capabilities] != expected:
            yield f"seed {seed}: capabilities of {drawn}: {sender}, {receiver}, not {expected}\n{text}"
            continue
        act = draw.choice(list(Act))
        if act is Act.SEND:
            found, right = policy.find_for_message(sender, receiver), reference.may_send(sender, receiver)
            what = f"{sender} sends to {receiver}"
        else:
            target = ">" if act is Act.ADMINISTER else draw_name(draw, 0.1)
            found = policy.find(sender, act, target)
            right = reference.may(sender.node, sender.roles, sender.capabilities, act, target)
            what = f"{sender} may {act} {target}"
        if (found is not None) is not right:
            yield f"seed {seed}: {what}: {found}, and the reference says {right}\n{text}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--requests", type=int, default=1_000_000)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    arguments = parser.parse_args()
    began, each = time.monotonic(), 1_000
    policies = -(-arguments.requests // each)
    for seed in range(arguments.first, arguments.first + policies):
        for difference in compare(seed, each):
            raise SystemExit(difference)
    took_s = time.monotonic() - began
    print(f"{policies * each:,} requests to {policies:,} policies: both evaluators agree ({took_s:.0f} s)")


if __name__ == "__main__":
    main()
