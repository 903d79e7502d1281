"""``policy.toml``: reads a policy, reports its errors with their places, and checks the examples in it.

    [robots]
    nodes = ["vacuum", "mower"]
    may.offer = ["clean"]
    may.publish-to = ["sensors.*.dust"]

    [family]
    roles = ["family"]
    may.ask = ["clean"]

    examples = ["family may ask clean", "robots may not publish to control.>"]

Everything unknown is an error, so that a mistake never allows more than was meant.

Each section defines a *party*: a set of machines, roles or agents with the same permissions (see ``rules.py``).
``tomllib`` parses the text. ``_Reader`` then validates the tables, and collects their problems, so that the user sees
them together. ``tomllib`` has line numbers only for syntax errors, so any other problem names its table and key.

An *act* is something that a party can be allowed to do, such as "ask". A *grant* allows one party one act on one
target: ``may.ask = ["clean"]`` above is one grant.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, TypeVar

from msgspec import Struct

from zmesh.base.lazy import load
from zmesh.base.public import exported_from
from zmesh.base.text_files import InvalidToml, decode_text, normalize_newlines, parse_toml
from zmesh.errors import ConfigurationError, UsageError
from zmesh.security.policy.rules import (
    ANYTHING,
    EVERYONE,
    EVERYTHING,
    NODE_ACTS,
    STATE_ACTS,
    Act,
    Grant,
    Party,
    PatternIndex,
    Policy,
    words_of,
)
from zmesh.security.policy.sentences import KEYS, example_problem, nearest_name, parse_sentence, target_problem
from zmesh.security.protocol.chains import MAX_ROLE_LENGTH, NAME_PATTERN

# This allows about 5,000 lines. Each node keeps the policy, and sends it to others in one message.
MAX_POLICY_BYTES: Final = 256 * 1024
# At most this many problems are reported at once.
MAX_PROBLEMS: Final = 20
# In a stored policy, each line of a ``may.watch`` rule may begin with this prefix, even repeatedly. The policy is
# signed, so it cannot be converted.
_RULE_PREFIXES: Final = re.compile(rb"(?<![^\r\n])(?:#\[zmesh 0\.7\+\] )+")


@exported_from("zmesh.security")
class PolicyProblem(Struct, frozen=True):
    """An error in a policy, and what to write instead. Without a line or a key, it concerns the whole file."""

    line: int
    """The line of a syntax error, starting at 1. It is 0 for other problems."""
    text: str
    """An explanation."""
    key: str = ""
    """The table and key that have the error, such as "robots.may.ask"."""


@exported_from("zmesh.security")
class PolicyError(ConfigurationError):
    """A policy has errors. ``problems`` has them."""

    def __init__(self, file: str, problems: Iterable[PolicyProblem]) -> None:
        self.file = file
        """The name of the policy's file."""
        self.problems = tuple(problems)
        """The problems in the file, each with its place."""
        super().__init__(file, self.problems)

    def __str__(self) -> str:
        return "\n".join(map(self._describe, self.problems))

    def _describe(self, problem: PolicyProblem) -> str:
        if problem.line:
            return f"{self.file}:{problem.line}: {problem.text}"
        if problem.key:
            return f"{self.file}: {problem.key}: {problem.text}"
        return f"{self.file}: {problem.text}"


def read_policy(data: bytes, file: str = "policy.toml", *, is_signed: bool = False) -> Policy:
    """Parse a policy, and check its examples. ``file`` is the file's name in errors. Raises ``PolicyError``.

    With ``is_signed``, the examples are only counted, since they were checked before the policy was signed.
    """
    # ``load`` imports the module faster than ``parse_toml`` would, with the garbage collector off.
    load("tomllib")
    try:
        tables = parse_toml(_decode(data, file))
    except InvalidToml as error:
        raise PolicyError(file, [PolicyProblem(error.line, str(error))]) from None
    reader = _Reader()
    policy = reader.read(tables, is_signed=is_signed)
    if reader.problems:
        raise PolicyError(file, reader.problems[:MAX_PROBLEMS])
    return policy


# -- bytes -------------------------------------------------------------------------------------------------------------


def strip_rule_prefixes(data: bytes) -> bytes:
    """Return the text of a policy without the prefixes that a stored rule may have."""
    return _RULE_PREFIXES.sub(b"", data)


def _decode(data: bytes, file: str) -> str:
    if len(data) > MAX_POLICY_BYTES:
        reason = f"the file has {len(data):,} bytes, but a policy can have at most {MAX_POLICY_BYTES:,}"
        raise PolicyError(file, [PolicyProblem(0, reason)])
    # A signed policy must be UTF-8, because a dry run appends to its bytes.
    if b"\0" in data:
        raise PolicyError(file, [PolicyProblem(0, "the file is not UTF-8, but probably UTF-16: save it as UTF-8")])
    data = strip_rule_prefixes(data)
    try:
        text = decode_text(data)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        shown = data[error.start : error.start + 1].hex()
        raise PolicyError(file, [PolicyProblem(line, f"byte {shown} is not UTF-8: save the file as UTF-8")]) from None
    return normalize_newlines(text)


# -- tables ------------------------------------------------------------------------------------------------------------

# A path names a table or a key of the file, such as ("robots", "may", "ask").
KeyPath = tuple[str, ...]
T = TypeVar("T")

_MEMBERS: Final = {"nodes": "machine names", "roles": "role names", "capabilities": "capability names"}
# These other spellings are accepted, because they are common and unambiguous.
_SPELLINGS: Final = {
    "send": "send-to",
    "send_to": "send-to",
    "publish": "publish-to",
    "publish_to": "publish-to",
    "subscribe": "subscribe-to",
    "subscribe_to": "subscribe-to",
}
_SEVERAL_NAMES_ADVICE: Final = 'quote each one separately, as in ["a", "b"]'
_EVERYTHING: Final = "everything"
AUDIT_FAILS: Final = "when-audit-fails"
SEALED: Final = "must-be-sealed"
SEALED_GROUPS: Final = "must-publish-sealed"
_REFUSE: Final = "refuse"
_CONTINUE: Final = "go on"


class _Reader:
    """Builds a policy from TOML tables, and collects their errors."""

    def __init__(self) -> None:
        self.problems: list[PolicyProblem] = []
        self._parties: dict[str, Party] = {}
        self._grants: list[Grant] = []
        self._examples: list[tuple[KeyPath, str]] = []
        self._needs_audit = False
        self._sealed: list[str] = []
        self._sealed_groups: list[str] = []
        # These settings apply to the whole mesh, whichever table they are in.
        self._settings = {
            AUDIT_FAILS: self._read_audit,
            SEALED: self._read_sealed,
            SEALED_GROUPS: self._read_sealed_groups,
        }

    def read(self, tables: Mapping[str, Any], *, is_signed: bool) -> Policy:
        for name, table in tables.items():
            self._read_top_level(name, table)
        if not self.problems:
            self._check_not_empty()
        self._check_names()
        policy = Policy(
            list(self._parties.values()),
            self._grants,
            len(self._examples),
            needs_audit=self._needs_audit,
            sealed=self._sealed,
            sealed_groups=self._sealed_groups,
        )
        # These checks are for the author of a new policy. They must not reject one that is already signed.
        if not self.problems and not is_signed:
            self._check_roles()
            self._check_state_holders(policy)
            self._check_examples(policy)
        return policy

    def _read_top_level(self, name: str, value: Any) -> None:
        """Read one top-level key: the examples, a setting, or the section of a party."""
        if name == "examples":
            self._read_examples((name,), value)
        elif name in self._settings:
            self._settings[name]((name,), value)
        elif isinstance(value, dict):
            self._read_party(name, value)
        else:
            advice = "add a header such as [robots] above it"
            # A header in double brackets produces a list of tables.
            if isinstance(value, list) and all(isinstance(item, dict) for item in value):
                advice = f"write it as [{name}], in single brackets"
            self._report((name,), f"{name!r} is outside any [section]: {advice}")

    def _check_not_empty(self) -> None:
        if not self._grants:
            self._report(
                (),
                f"the policy is empty, so it would deny everything: add a section such as [{EVERYONE}] with a rule "
                "such as may.ask",
            )
        elif all(grant.act is Act.WATCH for grant in self._grants):
            self._report((), "the policy has only may.watch, so there would be nothing to watch: add may.publish-to")

    def _read_examples(self, path: KeyPath, value: Any) -> None:
        self._examples += [(path, text) for text in self._strings(path, value, "sentences")]

    def _read_audit(self, path: KeyPath, value: Any) -> None:
        if value not in (_REFUSE, _CONTINUE):
            self._report(
                path,
                f'write {AUDIT_FAILS} = "{_REFUSE}" to deny all requests while the audit log cannot be written, or '
                f'"{_CONTINUE}" to keep serving them',
            )
        self._needs_audit = value == _REFUSE

    def _read_sealed(self, path: KeyPath, value: Any) -> None:
        self._sealed += self._targets(path, value, Act.WRITE, "shared state keys")

    def _read_sealed_groups(self, path: KeyPath, value: Any) -> None:
        self._sealed_groups += self._targets(path, value, Act.PUBLISH, "groups")

    def _targets(self, path: KeyPath, value: Any, act: Act, what: str) -> list[str]:
        """The valid names and patterns in a list of targets for an act."""
        found = []
        for name in self._strings(path, value, what):
            if problem := target_problem(act, name):
                self._report(path, problem)
            else:
                found.append(name)
        return found

    def _report(self, path: KeyPath, text: str) -> None:
        self.problems.append(PolicyProblem(0, text, _dotted(path)))

    def _strings(self, path: KeyPath, value: Any, what: str) -> list[str]:
        """The valid strings of a list. A single string needs no brackets."""
        key = ".".join(path[1:] or path)
        values = [value] if isinstance(value, str) else value
        if not isinstance(values, list) or not all(isinstance(item, str) for item in values):
            self._report(path, f'{key} must be a list of quoted {what}: {key} = ["...", "..."]')
            return []
        if not values:
            self._report(path, f"{key} is an empty list, which matches nothing: fill it in, or remove the line")
        found = []
        for text in values:
            if not text or text != text.strip() or not text.isprintable():
                self._report(
                    path,
                    f"invalid name {text!r} in {key}: it must not be empty, or have leading or trailing spaces",
                )
            else:
                found.append(text)
        return found

    def _read_party(self, name: str, table: Mapping[str, Any]) -> None:
        if not re.fullmatch(r"[\w-]+", name) or name in ("may", "not", _EVERYTHING):
            self._report((name,), f"invalid section name {name!r}: use only letters, digits, '-' and '_'")
            return
        members: dict[str, tuple[str, ...]] = {}
        for key, value in table.items():
            path = (name, key)
            if key in _MEMBERS:
                members[key] = tuple(self._members(path, value))
            elif key == "may":
                self._read_grants(name, value)
            elif key == "examples":  # in TOML, what stands below the last header belongs to that table
                self._read_examples(path, value)
            elif key in self._settings:
                self._settings[key](path, value)
            else:
                self._report(path, _unknown(key, [*_MEMBERS, "may.ask", "may.publish-to", "examples"], _hint(key)))
        if name == EVERYONE and members:
            self._report(
                (name,),
                f"[{EVERYONE}] always means the whole mesh, so it cannot list members: use a section with another name",
            )
        elif name != EVERYONE and not members:
            who = 'nodes = ["..."], roles = ["..."] or capabilities = ["..."]'
            self._report((name,), f"[{name}] has no members: add {who}")
        self._parties[name] = Party(name, **members)

    def _members(self, path: KeyPath, value: Any) -> Iterator[str]:
        kind = path[-1]
        for text in self._strings(path, value, _MEMBERS[kind]):
            problem = _member_problem(kind, text)
            if problem:
                self._report(path, problem)
            else:
                yield text

    def _read_grants(self, party: str, table: Any) -> None:
        path = (party, "may")
        if not isinstance(table, dict):
            self._report(path, '\'may\' needs an action, such as may.ask = ["..."], or may.do = "everything"')
            return
        for written, value in table.items():
            key = _SPELLINGS.get(written, written)
            at = (*path, written)
            if key == "do":
                self._grant_everything(party, at, value)
            elif key not in KEYS:
                self._report(at, _unknown(written, [*KEYS, "do"], "", "may."))
            elif key == "administer":
                self._grant_administration(party, at, value)
            else:
                self._grant(party, KEYS[key], at, value)

    def _grant(self, party: str, act: Act, path: KeyPath, value: Any) -> None:
        for target in self._strings(path, value, "names"):
            problem = target_problem(act, target)
            if problem:
                self._report(path, problem)
            else:
                self._add_grant(party, act, target, path)

    def _grant_everything(self, party: str, path: KeyPath, value: Any) -> None:
        if value != _EVERYTHING:
            self._report(
                path, 'the only value of may.do is "everything"; to grant less, name the action: may.ask = ["..."]'
            )
            return
        for act, target in EVERYTHING:
            self._add_grant(party, act, target, path)

    def _grant_administration(self, party: str, path: KeyPath, value: Any) -> None:
        if value is not True:
            self._report(path, "write may.administer = true, or remove the line")
            return
        self._add_grant(party, Act.ADMINISTER, ANYTHING, path)

    def _add_grant(self, party: str, act: Act, target: str, path: KeyPath) -> None:
        self._grants.append(Grant(party, act, target, _dotted(path)))

    # -- undefined names -----------------------------------------------------------------------------------------------

    def _while_few_problems(self, items: Iterable[T]) -> Iterator[T]:
        """Yield items until the caller's loop has reported ``MAX_PROBLEMS`` problems.

        Further problems would not be shown, and each is expensive, because its "did you mean" searches all names.
        """
        enough = len(self.problems) + MAX_PROBLEMS
        for item in items:
            if len(self.problems) >= enough:
                return
            yield item

    def _check_names(self) -> None:
        names = [grant.target for grant in self._grants if grant.act is Act.OFFER]
        offered = PatternIndex(words_of(Act.OFFER, name) for name in names)
        self._check_grants(offered, names)
        self._check_member_capabilities(offered, names)

    def _check_grants(self, offered: PatternIndex, names: list[str]) -> None:
        """Report rules that name an undefined section, or need a capability that nobody may offer.

        Also report ``may.offer`` and ``may.administer`` in a section that selects its members by capability.
        """
        known = dict.fromkeys((*self._parties, EVERYONE))
        for grant in self._while_few_problems(self._grants):
            party = self._parties.get(grant.party)
            if grant.act is Act.SEND and grant.target not in known:
                text = (
                    f"unknown party {grant.target!r}{nearest_name(grant.target, known)}: define the section "
                    f"[{grant.target}]"
                )
            elif grant.act is Act.ASK and next(offered.overlapping(words_of(Act.ASK, grant.target)), None) is None:
                text = f"{_nobody_offers(grant.target, names)}, so there would be nobody to call"
            elif grant.act in NODE_ACTS and party is not None and party.capabilities:
                text = (
                    f"[{grant.party}] selects agents by capability, and any agent can claim any capability: grant "
                    f"'{grant.act}' in a section that selects by nodes or roles instead"
                )
            else:
                continue
            self.problems.append(PolicyProblem(0, text, grant.key))

    def _check_member_capabilities(self, offered: PatternIndex, names: list[str]) -> None:
        """Report sections that select their members by a capability that nobody may offer."""
        for party in self._parties.values():
            for name in self._while_few_problems(party.capabilities):
                if offered.covering(words_of(Act.OFFER, name)) is None:
                    text = f"{_nobody_offers(name, names)}, so [{party.name}] would have no members"
                    self._report((party.name, "capabilities"), text)

    def _check_roles(self) -> None:
        for party in self._parties.values():
            for role in party.roles:
                if not NAME_PATTERN.fullmatch(role):
                    text = f"invalid role name {role!r}: " + (
                        _SEVERAL_NAMES_ADVICE if "," in role else "use only letters, digits, '.', '_' and '-'"
                    )
                    self._report((party.name, "roles"), text)

    def _check_state_holders(self, policy: Policy) -> None:
        """Check that some machine may read and write everything, and so can hold shared state and locks."""
        uses = [grant for grant in policy.grants if grant.act in STATE_ACTS]
        # ``has_keeper`` says whether the policy allows any machine to store shared state.
        if uses and not policy.has_keeper:
            text = (
                f"no machine is allowed to store the keys that {uses[0].party} may {uses[0].act}: grant may.read = "
                '[">"] and may.write = [">"] to the machines that should store shared state'
            )
            self.problems.append(PolicyProblem(0, text, uses[0].key))

    def _check_examples(self, policy: Policy) -> None:
        for path, text in self._while_few_problems(self._examples):
            try:
                example = parse_sentence(text, policy)
            except UsageError as error:
                self._report(path, str(error))
                continue
            if problem := example_problem(example, policy):
                self._report(path, problem)


def _dotted(path: KeyPath) -> str:
    """Write a path as a dotted key of TOML."""
    return ".".join(part if re.fullmatch(r"[\w-]+", part) else repr(part) for part in path)


def _member_problem(kind: str, text: str) -> str:
    """Explain why a name is invalid in the list "nodes", "roles" or "capabilities". Returns "" if it is valid."""
    if "*" in text or ">" in text:
        reason = "wildcards are only allowed in 'may' rules"
        if kind == "nodes":
            reason = "a joining machine chooses its own name, so a wildcard would match any machine. Use a role instead"
        return f"{text!r} in {kind} must be a single name: {reason}"
    if kind == "nodes" and (not NAME_PATTERN.fullmatch(text) or "/" in text):
        if "," in text:
            return f"{text!r} contains more than one name: {_SEVERAL_NAMES_ADVICE}"
        return f"{text!r} is not a machine name (see 'zmesh members', and omit any '/...' suffix)"
    if kind == "roles" and len(text) > MAX_ROLE_LENGTH:
        return f"a role name can have at most {MAX_ROLE_LENGTH} characters"
    return ""


def _hint(key: str) -> str:
    """Advice for an act that was written without ``may``, or in another spelling."""
    if _SPELLINGS.get(key, key) in KEYS:
        return f"; write may.{_SPELLINGS.get(key, key)}"
    return ""


def _unknown(key: str, known: Iterable[str], hint: str, before: str = "") -> str:
    """Describe an unknown key, with ``hint`` or else a suggestion. ``before`` is a prefix for keys, such as "may."."""
    from difflib import get_close_matches  # only errors need it

    known = list(known)
    close = get_close_matches(key, known, n=1)
    advice = f"; did you mean {before}{close[0]}?" if close else f" (valid: {', '.join(before + e for e in known)})"
    return f"{before}{key} is unknown{hint or advice}"


def _nobody_offers(capability: str, offered: Iterable[str]) -> str:
    return f"no section grants may.offer (permission to serve) for {capability!r}{nearest_name(capability, offered)}"
