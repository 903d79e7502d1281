"""Who is at the other end: what each side accepts, and that nothing that was said can be used for anything else."""

from __future__ import annotations

import copy

import pytest

from tests.security.crypto.diallers import CarelessDialler, proof
from zmesh.security.crypto.handshake import PROOF_BYTES, DiallerProof, ListenerProof, hello_bytes
from zmesh.security.crypto.keys import NodeKeys, z85_decode

NAME = b"test 1\n"
HERE, ELSEWHERE = bytes(32), b"\x01" * 32  # what tells two connections apart
NOT_THE_NODE = "does not have the node's key"
NOT_ITS_KEY = "could not prove that it owns its key"


def keys() -> tuple[bytes, bytes]:
    made = NodeKeys.generate()
    return made.curve_public, made.curve_secret


ALICE, BOB, EVE = keys(), keys(), keys()


def test_both_sides_accept_each_other() -> None:
    alice = DiallerProof(NAME, ALICE, BOB[0])
    assert len(alice.hello) == hello_bytes(NAME)
    bob = ListenerProof(NAME, BOB, alice.hello, HERE)
    answer = alice.answer(bob.answer, HERE)
    assert len(bob.answer) == len(answer) == PROOF_BYTES
    assert bob.dialler(answer) == z85_decode(ALICE[0])


def test_they_speak_as_the_specification_says() -> None:
    alice = CarelessDialler(NAME, *ALICE, BOB[0])
    bob = ListenerProof(NAME, BOB, alice.hello, HERE)
    assert bob.answer == alice.expected(bob.answer, HERE)
    assert bob.dialler(alice.answer(bob.answer, HERE)) == z85_decode(ALICE[0])


def test_nobody_learns_who_dials_without_the_listeners_key() -> None:
    alice = DiallerProof(NAME, ALICE, BOB[0])
    assert z85_decode(ALICE[0]) not in alice.hello
    impostor = ListenerProof(NAME, (BOB[0], EVE[1]), alice.hello, HERE)
    with pytest.raises(ValueError, match=NOT_THE_NODE):
        alice.answer(impostor.answer, HERE)


def test_who_has_stolen_the_diallers_key_cannot_pose_as_the_listener() -> None:
    """If the proofs were made with what follows from both secret keys, she could compute them."""
    alice = DiallerProof(NAME, ALICE, BOB[0])
    bob, packet = z85_decode(BOB[0]), bytes(32)
    stolen = proof(b"zmesh listener", bob, z85_decode(ALICE[1]), alice.hello + bob + packet + HERE)
    with pytest.raises(ValueError, match=NOT_THE_NODE):
        alice.answer(packet + stolen, HERE)


def test_who_has_stolen_the_listeners_key_cannot_pose_as_another_dialler() -> None:
    eve = CarelessDialler(NAME, ALICE[0], BOB[1], BOB[0])
    bob = ListenerProof(NAME, BOB, eve.hello, HERE)
    said = eve.hello + eve.listener + bob.answer[:32] + HERE + eve.public
    for packet in (
        eve.answer(bob.answer, HERE),
        eve.public + proof(b"zmesh dialler", eve.public, z85_decode(BOB[1]), said),
    ):
        with pytest.raises(ValueError, match=NOT_ITS_KEY):
            bob.dialler(packet)


def test_a_dialler_without_the_key_that_it_claims_is_not_admitted() -> None:
    eve = CarelessDialler(NAME, ALICE[0], EVE[1], BOB[0])
    bob = ListenerProof(NAME, BOB, eve.hello, HERE)
    for packet in (eve.answer(bob.answer, HERE), b"", bytes(64), eve.public):
        with pytest.raises(ValueError, match="key"):
            bob.dialler(packet)


def test_proofs_passed_on_by_somebody_in_between_are_refused_on_both_sides() -> None:
    """Each side sees another connection: that with Eve."""
    alice = DiallerProof(NAME, ALICE, BOB[0])
    bob = ListenerProof(NAME, BOB, alice.hello, ELSEWHERE)
    with pytest.raises(ValueError, match=NOT_THE_NODE):
        alice.answer(bob.answer, HERE)
    careless = CarelessDialler(NAME, *ALICE, BOB[0])
    bob = ListenerProof(NAME, BOB, careless.hello, ELSEWHERE)
    with pytest.raises(ValueError, match=NOT_ITS_KEY):
        bob.dialler(careless.answer(bob.answer, HERE))


def test_what_was_said_once_proves_nothing_the_next_time() -> None:
    alice = CarelessDialler(NAME, *ALICE, BOB[0])
    first = ListenerProof(NAME, BOB, alice.hello, HERE)
    answer = alice.answer(first.answer, HERE)
    assert first.dialler(answer)
    with pytest.raises(ValueError, match=NOT_ITS_KEY):
        ListenerProof(NAME, BOB, alice.hello, HERE).dialler(answer)
    with pytest.raises(ValueError, match=NOT_THE_NODE):
        DiallerProof(NAME, ALICE, BOB[0]).answer(first.answer, HERE)


def test_a_proof_sent_back_to_its_author_proves_nothing() -> None:
    alice = CarelessDialler(NAME, *ALICE, BOB[0])
    bob = ListenerProof(NAME, BOB, alice.hello, HERE)
    with pytest.raises(ValueError, match=NOT_ITS_KEY):
        bob.dialler(alice.listener + bob.answer[32:])
    # Alice's own listener answers what she has said to Bob's.
    dialling = DiallerProof(NAME, ALICE, BOB[0])
    with pytest.raises(ValueError, match=NOT_THE_NODE):
        dialling.answer(ListenerProof(NAME, ALICE, dialling.hello, HERE).answer, HERE)


def test_a_proof_for_one_node_or_protocol_is_none_for_another() -> None:
    """Eve is a node that Alice dials, and passes on what she hears to Bob, who is to take her for Alice."""
    alice = CarelessDialler(NAME, *ALICE, EVE[0])
    for protocol, listener in ((NAME, BOB), (b"test 2\n", EVE)):
        other = ListenerProof(protocol, listener, protocol + alice.new_public, HERE)
        with pytest.raises(ValueError, match=NOT_ITS_KEY):
            other.dialler(alice.answer(other.answer, HERE))


def test_a_proof_with_another_name_on_it_is_refused() -> None:
    alice = CarelessDialler(NAME, *ALICE, BOB[0])
    bob = ListenerProof(NAME, BOB, alice.hello, HERE)
    with pytest.raises(ValueError, match=NOT_ITS_KEY):
        bob.dialler(z85_decode(EVE[0]) + alice.answer(bob.answer, HERE)[32:])


@pytest.mark.parametrize("point", [bytes(32), b"\x01" + bytes(31)])
def test_keys_that_would_make_the_proof_known_to_everybody_are_refused(point: bytes) -> None:
    careless = CarelessDialler(NAME, *ALICE, BOB[0])
    with pytest.raises(ValueError, match="invalid CURVE key"):
        ListenerProof(NAME, BOB, NAME + point, HERE)
    with pytest.raises(ValueError, match="invalid CURVE key"):
        ListenerProof(NAME, BOB, careless.hello, HERE).dialler(point + bytes(32))


def test_what_is_no_hello_is_refused() -> None:
    hello = CarelessDialler(NAME, *ALICE, BOB[0]).hello
    for wrong in (b"", hello[:-1], hello + b"\0", b"test 2\n" + hello[len(NAME) :]):
        with pytest.raises(ValueError, match="protocol version"):
            ListenerProof(NAME, BOB, wrong, HERE)


def test_secrets_are_neither_shown_nor_copied() -> None:
    alice = DiallerProof(NAME, ALICE, BOB[0])
    assert repr(alice) == "DiallerProof(...)"
    with pytest.raises(TypeError, match="holds secrets"):
        copy.deepcopy(alice)
