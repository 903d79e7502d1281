"""The order of policies when delegations end, with real keys and files."""

from __future__ import annotations

from contextlib import suppress
from itertools import combinations

import msgspec
import pytest
from msgspec.structs import replace

from tests.security.makers import DAY_MS, HOUR_MS, NOW, YEAR_MS, founded, identity_of, joined
from tests.security.test_rulings_file import OPEN, STRICT, Machines, fail, miss_delegates_policy, order_of
from tests.support.stateful import Steps
from zmesh.errors import KeystoreError, UsageError
from zmesh.node.admin.policy import own_history
from zmesh.security import PolicyError
from zmesh.security.crypto.keys import save
from zmesh.security.policy.dry_run import texts_of
from zmesh.security.policy.history import changes_among
from zmesh.security.policy.signed import sign_policy
from zmesh.security.policy.terms import TERM_SIZE, current_term, position_of
from zmesh.security.protocol.amendments import Amendment, AmendmentKind
from zmesh.security.protocol.rulings import Standing
from zmesh.security.rulings_file import RulingsFile, encode_ruling, signed_part

pytestmark = pytest.mark.computes


@pytest.fixture
def machines(tmp_path):
    return Machines(tmp_path)


def apply(keystore, text, now_ms=NOW):
    return keystore.administration().put_policy(text, (), now_ms, is_observed=False)


def take(machines, name="vault"):
    return machines.desk.administration().take_authority(name, machines.certificates(), NOW + DAY_MS)


def give(machines, name="vault"):
    machines.desk.administration().give_authority(name, machines.certificates(), NOW + DAY_MS)


def history_of(rulings):
    return changes_among(own_history(rulings).values())


def publishing(topic):
    return f'[everyone]\nmay.publish-to = ["{topic}"]\n'.encode()


def accepts(keystore, signed):
    rulings = keystore.open_rulings()
    is_new = bool(rulings.merge([signed], fail))
    rulings.store()
    return is_new


def delegation_of(machines):
    return next(each for each in machines.desk.open_rulings().in_force() if each.name == "vault")


def take_as_version_0_6(machines):
    """End the delegation without a term, and sign the policy again with the next number."""
    sign = machines.desk.authority().sign_ruling
    known = machines.desk.open_rulings().policy.order
    ending = replace(delegation_of(machines), number=2, standing=Standing.MEMBER, certificate=b"", at_ms=NOW + DAY_MS)
    assert accepts(machines.desk, sign_policy(replace(known, number=known.number + 1, at_ms=NOW + DAY_MS), sign))
    assert accepts(machines.desk, encode_ruling(ending, *sign(signed_part(ending))))


@pytest.mark.parametrize("policy", [OPEN, b""], ids=["enforced", "none"])
def test_delegating_again_does_not_revive_a_discarded_policy(machines, policy):
    if policy:
        apply(machines.desk, policy)
    miss_delegates_policy(machines)
    take(machines)
    give(machines)
    machines.tell(machines.vault, machines.desk)
    assert machines.desk.policy() == policy


def test_a_delegation_that_version_0_6_has_ended_keeps_its_meaning(machines):
    apply(machines.desk, OPEN)
    miss_delegates_policy(machines)
    take_as_version_0_6(machines)
    machines.tell(machines.desk, machines.laptop)
    assert machines.laptop.policy() == OPEN
    give(machines)
    machines.tell(machines.vault, machines.desk)
    assert machines.desk.policy() == OPEN


def test_no_signing_time_lets_an_old_policy_replace_a_void_one(machines):
    old = sign_policy(order_of(machines, at_ms=NOW + YEAR_MS), machines.desk.authority().sign_ruling)
    miss_delegates_policy(machines)
    take(machines)
    machines.tell(machines.desk, machines.laptop)
    assert not accepts(machines.laptop, old)


def test_a_former_delegate_cannot_sign_in_the_new_term(machines):
    machines.share()
    signed = sign_policy(order_of(machines, number=TERM_SIZE + NOW), machines.vault.authority().sign_ruling)
    take(machines)
    assert not accepts(machines.desk, signed)


@pytest.mark.parametrize("ended", ["laptop", "vault"])
def test_a_delegate_that_knows_no_terms_can_sign_the_first_policy(machines, ended):
    give(machines, ended)
    take(machines, ended)
    machines.share()
    assert accepts(machines.desk, sign_policy(order_of(machines, number=NOW), machines.vault.authority().sign_ruling))


def test_a_delegate_cannot_begin_a_term(machines):
    machines.share()
    term = Amendment(AmendmentKind.POLICY_TERM, delegation_of(machines).subject + bytes([0, 0, 0, 1]))
    content = msgspec.msgpack.encode(term)
    ruling = replace(
        delegation_of(machines), subject=term.subject, number=2**62, standing=Standing.MEMBER, certificate=content
    )
    assert accepts(machines.desk, encode_ruling(ruling, *machines.vault.authority().sign_ruling(signed_part(ruling))))
    take(machines)
    assert current_term(machines.desk.open_rulings().book()) == 1


@pytest.mark.parametrize("number", [TERM_SIZE - 1, 2**61, 2**62, 2**63 - 1])
def test_a_root_that_has_stored_any_number_ends_the_delegation_and_replaces_the_policy(machines, number):
    """A stored file may hold a policy with any number."""
    machines.share()
    give(machines, "laptop")
    signed = sign_policy(order_of(machines, number=number), machines.vault.authority().sign_ruling)
    for path in (machines.home / name / "lab" / "rulings.msgpack" for name in ("desk", "laptop")):
        save(path, RulingsFile((*machines.desk.open_rulings().data()[:3], signed)))
    assert machines.desk.open_rulings().policy.data == signed
    take(machines)
    apply(machines.desk, STRICT, NOW + DAY_MS)
    machines.tell(machines.desk, machines.laptop)
    assert machines.laptop.policy() == STRICT
    if number != 2**62:  # the numbers above it are reserved for the root CA
        apply(machines.laptop, OPEN)


def test_a_dry_run_does_not_spread_a_former_delegates_policy(machines):
    give(machines, "laptop")
    miss_delegates_policy(machines)
    take(machines)
    machines.tell(machines.desk, machines.laptop)
    with pytest.raises(UsageError, match=r"signed by vault, whose delegation has ended.*policy apply"):
        machines.laptop.administration().put_policy(OPEN, (), NOW, is_observed=True)
    assert history_of(machines.laptop.open_rulings())[0].text == STRICT, "it is still in force"


def test_the_history_keeps_what_the_root_has_received_and_skips_what_is_discarded(machines):
    first, second, third = map(publishing, "abc")
    apply(machines.desk, first)
    machines.share()
    apply(machines.vault, second)
    apply(machines.vault, third)
    machines.tell(machines.vault)
    apply(machines.vault, STRICT)
    take(machines)
    give(machines)
    apply(machines.desk, OPEN, NOW + DAY_MS)
    take(machines)
    machines.tell(machines.desk)
    assert [order.text for order in history_of(machines.vault.open_rulings())] == [OPEN, third, second, first]


def test_revoking_a_former_delegate_begins_no_further_term(machines):
    apply(machines.desk, OPEN)
    machines.share()
    take(machines)
    assert machines.desk.administration().revoke("vault", machines.certificates(), NOW).policy is None


def test_a_policy_may_be_a_string_and_anything_else_is_explained(machines):
    assert apply(machines.desk, "# für alle\n" + OPEN.decode()).text == "# für alle\n".encode() + OPEN
    with pytest.raises(PolicyError, match="UTF-8"):
        apply(machines.desk, "# \udc80")
    with pytest.raises(UsageError, match="as bytes or str, not PosixPath"):
        apply(machines.desk, machines.home)


# -- the simulation ----------------------------------------------------------------------------------------------------

ROOT = "desk"
DELEGATES = ("vault", "lamp")
NAMES = (ROOT, *DELEGATES, "shelf")
CLOCK_ERRORS_MS = (0, 0, HOUR_MS, -HOUR_MS, -DAY_MS, YEAR_MS)


class DelegatingMesh:
    """Machines that exchange their rulings as nodes do, and a model of which policies are discarded.

    A *delegation* is a machine's name and the number of delegations that it has had. Revoked machines keep exchanging
    rulings, as they do with nodes that have not heard of the revocation.
    """

    def __init__(self, steps, home):
        self.steps = steps
        self.stores = {ROOT: founded(home / ROOT)}
        identity_of(self.stores[ROOT], ROOT)
        self.stores |= {name: joined(self.stores[ROOT], home / name, name) for name in NAMES[1:]}
        self.certificates = {name: identity_of(store, name).certificate for name, store in self.stores.items()}
        self.running = {name: store.open_rulings() for name, store in self.stores.items()}
        self.now_ms = NOW
        self.clock_error_ms = dict.fromkeys(NAMES, 0)
        self.side = dict.fromkeys(NAMES, 0)
        self.standing = dict.fromkeys(DELEGATES, Standing.MEMBER)
        self.facts = {name: set() for name in NAMES}  # the delegations that each machine knows to be given or ended
        self.enforced = dict.fromkeys(NAMES, b"")
        self.signers = {}  # by text: the delegations that have applied it
        self.received = {b""}  # the texts that the root CA has enforced
        self.observed_beside = set()  # the texts that were signed again with a dry run
        self.ended_at = {}  # by delegation: the position of the root CA's policy
        self.has_ended_without_policy = False
        self.applied = []  # the position, text and delegation of each policy that has changed the enforced one
        self.highest_position = 0

    def clock(self, name):
        self.now_ms += 1000
        return self.now_ms + self.clock_error_ms[name]

    def delegation(self, name):
        return name, sum(fact[:2] == ("given", name) for fact in self.facts[name])

    def signer(self):
        def can_sign(name):
            return ("given", *self.delegation(name)) in self.facts[name] and not self.knows_ended(name)

        return self.steps.random.choice([ROOT, *filter(can_sign, DELEGATES * 2)])

    def knows_ended(self, name, delegation=None):
        return ("ended", *(delegation or self.delegation(name))) in self.facts[name]

    def delegate_with(self, *standings):
        found = [name for name in DELEGATES if self.standing[name] in standings]
        name = self.steps.random.choice(found) if found else None
        self.steps.note(name)
        return name

    def given_to(self, name):
        return sum(fact[:2] == ("given", name) for fact in self.facts[ROOT])

    # -- events --------------------------------------------------------------------------------------------------------

    def give(self):
        if name := self.delegate_with(Standing.MEMBER, Standing.AUTHORITY):
            self.stores[ROOT].administration().give_authority(name, self.certificates, self.clock(ROOT))
            if self.standing[name] is Standing.MEMBER:
                self.facts[ROOT].add(("given", name, self.given_to(name) + 1))
            self.standing[name] = Standing.AUTHORITY
            self.exchange(ROOT, name)

    def take(self):
        if name := self.delegate_with(Standing.AUTHORITY):
            self.end(name, Standing.MEMBER, self.stores[ROOT].administration().take_authority)

    def revoke(self):
        if name := self.delegate_with(Standing.MEMBER, Standing.AUTHORITY):
            self.end(name, Standing.REVOKED, self.stores[ROOT].administration().revoke)

    def end(self, name, standing, decide):
        if self.standing[name] is Standing.AUTHORITY:
            policy = self.running[ROOT].policy
            self.ended_at[name, self.given_to(name)] = position_of(policy.order.number) if policy else 0
            self.facts[ROOT].add(("ended", name, self.given_to(name)))
            self.has_ended_without_policy |= not self.enforced[ROOT]
        decide(name, self.certificates, self.clock(ROOT))
        self.standing[name] = standing

    def reinstate(self):
        if name := self.delegate_with(Standing.REVOKED):
            self.stores[ROOT].administration().reinstate(name, self.clock(ROOT))
            self.standing[name] = Standing.MEMBER

    def apply(self):
        self.put(self.signer(), publishing(self.now_ms))

    def remove(self):
        self.put(self.signer(), b"")

    def undo(self):
        name = self.signer()
        for order in history_of(self.running[name])[1:2]:
            ended = [self.ended_at[each] for each in self.signers[order.text] if self.knows_ended(name, each)]
            if len(ended) == len(self.signers[order.text]) and order.text not in self.received | self.observed_beside:
                assert position_of(order.number) <= max(ended), "the undo would restore a discarded policy"
            self.put(name, order.text)

    def put(self, name, text):
        order = apply(self.stores[name], text, self.clock(name))
        self.steps.note(f"{name}: {order.number} {text}")
        self.signers.setdefault(text, set()).add(self.delegation(name))
        if text != self.enforced[name]:
            self.applied.append((position_of(order.number), text, self.delegation(name)))

    def observe(self):
        name = self.signer()
        text = self.steps.choose("dry run", [publishing("tried"), b""])
        with suppress(UsageError):  # the machine enforces a void policy
            order = self.stores[name].administration().put_policy(text, (), self.clock(name), is_observed=True)
            self.steps.note(f"{name}: {order.number}")
            self.observed_beside.add(self.enforced[name])

    def split(self):
        self.side = {name: self.steps.random.randrange(2) for name in NAMES}

    def set_clock(self):
        self.clock_error_ms[self.steps.choose("machine", NAMES[:3])] = self.steps.choose("error", CLOCK_ERRORS_MS)

    def restart(self):
        name = self.steps.choose("machine", NAMES)
        before = self.running[name]
        self.running[name] = before.reopened()
        self.running[name].store()
        assert (self.running[name].policy, self.running[name].digest) == (before.policy, before.digest)

    def gossip(self):
        pairs = [pair for pair in combinations(NAMES, 2) if self.side[pair[0]] == self.side[pair[1]]]
        self.exchange(*self.steps.random.choice(pairs))

    def exchange(self, one, other):
        self.steps.note(f"{one} meets {other}")
        for source, name in ((one, other), (other, one)):
            self.check(source)
            self.facts[name] |= self.facts[source]
            if self.running[name].merge(self.running[source].data(), fail):
                self.running[name].store()
                self.check(name)
                with suppress(KeystoreError):  # the machine is no CA
                    self.stores[name].administration().carry_over_policy()
                self.check(name)

    def heal(self):
        before = None
        while before != (digests := [rulings.digest for rulings in self.running.values()]):
            before = digests
            for pair in self.steps.random.sample(list(combinations(NAMES, 2)), 6):
                self.exchange(*pair)

    # -- checks --------------------------------------------------------------------------------------------------------

    def check(self, name):
        """A machine that knows of the end of a delegation never adopts a policy that was discarded with it."""
        self.running[name].refresh()
        policy = self.running[name].policy
        text = texts_of(policy.order)[0] if policy else b""
        if policy:
            self.highest_position = max(self.highest_position, position_of(policy.order.number))
        # A root CA without a policy accepts the dry run of a present delegate, with the policy beside it.
        is_excused = text in self.received or (self.has_ended_without_policy and text in self.observed_beside)
        if text != self.enforced[name] and not is_excused:
            assert not all(self.knows_ended(name, each) for each in self.signers[text]), f"{text} returns on {name}"
        self.enforced[name] = text
        if name == ROOT:
            self.received.add(text)

    def agrees(self):
        return len({rulings.digest for rulings in self.running.values()}) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_machines_agree_and_no_discarded_policy_returns(tmp_path, seed):
    with Steps(seed) as steps:
        mesh = DelegatingMesh(steps, tmp_path)
        rare = (mesh.remove, mesh.revoke, mesh.reinstate, mesh.split, mesh.set_clock, mesh.restart)
        usual = (mesh.give, mesh.take, mesh.apply, mesh.observe, mesh.undo, mesh.gossip)
        for _ in range(4):
            for event in steps.shuffled(*rare, *usual * 2, mesh.apply, mesh.give, mesh.gossip):
                event()
                for name in NAMES:
                    mesh.check(name)
            if steps.choose("heals", [True, False]):
                check_healed(mesh)
        check_healed(mesh)


def check_healed(mesh):
    mesh.heal()
    position, text, delegation = max(mesh.applied)
    is_last = [each[0] for each in mesh.applied].count(position) == 1 and position == mesh.highest_position
    if is_last and delegation not in mesh.ended_at and text not in mesh.observed_beside:
        assert set(mesh.enforced.values()) == {text}, "the last policy of a present CA is lost"
    if not mesh.agrees():
        assert mesh.has_ended_without_policy, "the machines differ, although the root CA had a policy"
        mesh.put(ROOT, publishing(mesh.now_ms))  # as ``zmesh doctor`` advises
        mesh.heal()
        assert mesh.agrees()
