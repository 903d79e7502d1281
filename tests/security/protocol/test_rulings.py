"""Which rulings count, whoever signed them and in whatever order they are heard of."""

from __future__ import annotations

from itertools import permutations
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh.security.protocol import rulings
from zmesh.security.protocol.rulings import CertifiedKeys, KeyNames, Ruling, RulingBook, SignedRuling, Standing

MESH = "0" * 32
YEAR_MS = 365 * 86_400_000
REVOKED, MEMBER, AUTHORITY = Standing


def keys_of(name: str) -> KeyNames:
    return KeyNames(name.encode().ljust(32, b"."), name.encode().ljust(10, b"."))


def ruling(name: str, standing: Standing, number: int = 1, *, by: str = "", until_ms: int = YEAR_MS) -> SignedRuling:
    """A ruling on a node, by the root CA key or by a node with a share."""
    made = Ruling(MESH, keys_of(name).holder, number, standing, name, by, 0, until_ms)
    return SignedRuling(made, keys_of(by) if by else None, repr(made).encode())


def book_of(*signed: SignedRuling) -> RulingBook:
    book = RulingBook()
    for each in signed:
        book.add(each)
    return book


def standing(book: RulingBook, name: str) -> Standing | None:
    found = book.ruling_on(keys_of(name))
    return found.standing if found is not None else None


def test_the_latest_ruling_counts() -> None:
    book = book_of(ruling("laptop", REVOKED, 1), ruling("laptop", MEMBER, 2))
    assert standing(book, "laptop") is MEMBER
    assert book.next_number(keys_of("laptop").holder) == 3
    assert not book.add(ruling("laptop", REVOKED, 1))


def test_of_two_rulings_made_on_two_sides_of_a_partition_the_revocation_counts() -> None:
    both = ruling("laptop", MEMBER, 2), ruling("laptop", REVOKED, 2)
    assert {standing(book_of(*order), "laptop") for order in permutations(both)} == {REVOKED}


def test_who_has_a_share_can_revoke_members_but_no_holder() -> None:
    book = book_of(
        ruling("vault", AUTHORITY),
        ruling("other", AUTHORITY),
        ruling("laptop", REVOKED, by="vault"),
        ruling("other", REVOKED, 9, by="vault"),
    )
    assert [standing(book, name) for name in ("laptop", "other")] == [REVOKED, AUTHORITY]


@pytest.mark.parametrize("end", [REVOKED, MEMBER])
def test_what_a_holder_has_ruled_is_void_once_it_loses_its_share(end: Standing) -> None:
    mine = ruling("vault", AUTHORITY), ruling("laptop", REVOKED, by="vault"), ruling("vault", end, 2)
    for order in permutations(mine):
        book = book_of(*order)
        assert standing(book, "laptop") is None
        assert not book.add(ruling("lamp", REVOKED, 50, by="vault"))


def test_names_below_a_revoked_one_and_those_admitted_by_a_lost_share_are_objected_to() -> None:
    book = book_of(ruling("laptop", REVOKED), ruling("vault", AUTHORITY), ruling("vault", MEMBER, 2))

    def objection(*names: str, by_share: bool = False) -> str | None:
        found = book.objection(CertifiedKeys(names, tuple(map(keys_of, names)), by_share))
        return found[0] if found is not None else None

    assert objection("laptop") == objection("laptop/2", "laptop") == "laptop"
    assert objection("guest", "vault", by_share=True) == "vault"
    assert objection("guest/2", "guest", "vault", by_share=True) == "vault"
    assert objection("vault") is objection("lamp") is objection("vault/2", "vault") is None


signers = st.sampled_from(["", "", "vault", "other"])
RULINGS = st.builds(
    lambda name, standing, number, by, until: ruling(
        name, standing if not by or standing is not AUTHORITY else MEMBER, number, by=by, until_ms=until
    ),
    st.sampled_from(["laptop", "lamp", "vault", "other"]),
    st.sampled_from(list(Standing)),
    st.integers(1, 4),
    signers,
    st.integers(1, 3),
)


@given(st.lists(RULINGS, max_size=12), st.randoms(use_true_random=False))
def test_nodes_that_exchange_what_they_have_agree(heard: list[SignedRuling], chance: Random) -> None:
    """Each heard of the rulings in an order of its own, and they tell each other all that they kept."""
    books = []
    for _ in range(3):
        chance.shuffle(heard)
        books.append(book_of(*heard))
    for _ in range(2):
        for one in books:
            for other in books:
                for signed in other:
                    one.add(signed)
    assert len({book.digest for book in books}) == 1
    assert len({tuple(standing(book, name) for name in ("laptop", "lamp", "vault")) for book in books}) == 1


def test_when_there_are_too_many_every_node_forgets_the_one_that_ends_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rulings, "MAX_RULINGS", 3)
    heard = [ruling(f"n{number}", REVOKED, until_ms=YEAR_MS + number) for number in range(5)]
    for order in permutations(heard):
        book = book_of(*order)
        assert [standing(book, f"n{number}") for number in range(5)] == [None, None, REVOKED, REVOKED, REVOKED]


def test_the_digest_is_that_of_what_exists() -> None:
    laptop, lamp = ruling("laptop", REVOKED), ruling("lamp", REVOKED)
    assert RulingBook().digest == 1
    assert book_of(laptop, lamp).digest == book_of(lamp, laptop).digest != book_of(lamp).digest
    assert book_of(ruling("lamp", MEMBER, 0), laptop, lamp).digest == book_of(laptop, lamp).digest
