"""Pairing: who knows the code gets the join string, and nobody else; each code allows one guess."""

from __future__ import annotations

import random

import pytest

from zmesh.errors import InvitationError
from zmesh.security.crypto.pairing_code import MESSAGE_BYTES, PairingGuest, PairingHost, new_code, parse_code, show_code

JOIN = "zmesh1.secret"


def test_the_right_code_brings_the_join_string() -> None:
    code = new_code()
    guest = PairingGuest(code, "desk", "mesh")
    host = PairingHost(code, guest.offer, "desk", "mesh")
    assert guest.open(host.admit(guest.answer(host.reply), JOIN)) == JOIN


def test_a_guest_reveals_nothing_to_a_host_that_does_not_know_the_code() -> None:
    guest = PairingGuest("123456", "desk", "mesh")
    host = PairingHost("123457", guest.offer, "desk", "mesh")
    with pytest.raises(InvitationError, match="wrong"):
        guest.answer(host.reply)


def test_a_host_gives_nothing_to_a_guest_that_does_not_know_the_code() -> None:
    guest = PairingGuest("123457", "desk", "mesh")
    host = PairingHost("123456", guest.offer, "desk", "mesh")
    for proof in (bytes(32), b"", host.reply[MESSAGE_BYTES:]):  # its own proof, sent back, is none
        with pytest.raises(InvitationError, match="wrong"):
            host.admit(proof, JOIN)


@pytest.mark.parametrize(("name", "mesh"), [("lamp", "mesh"), ("desk", "other")])
def test_the_name_and_the_mesh_are_those_that_both_mean(name: str, mesh: str) -> None:
    guest = PairingGuest("123456", "desk", "mesh")
    with pytest.raises(InvitationError, match="wrong"):
        guest.answer(PairingHost("123456", guest.offer, name, mesh).reply)


def test_garbage_is_refused() -> None:
    chance = random.Random(7)
    offer = PairingGuest("123456", "desk", "mesh").offer
    host_message = PairingHost("123456", offer, "desk", "mesh").reply[:MESSAGE_BYTES]
    for garbage in (b"", b"A", offer[:-1], offer + b"x", host_message, b"A" + bytes(32), b"A" + chance.randbytes(32)):
        with pytest.raises(InvitationError):
            PairingHost("123456", garbage, "desk", "mesh")


@pytest.mark.parametrize(
    "typed", ["482913", "482 913", " 482-913\n", "482\u2013913", "\uff14\uff18\uff12\uff19\uff11\uff13", "482\u00a0913"]
)
def test_a_code_is_taken_as_people_type_it(typed: str) -> None:
    assert parse_code(typed) == "482913"


@pytest.mark.parametrize("typed", ["", "48291", "4829133", "482a913", "48.2913", "²²²²²²"])
def test_what_is_no_code(typed: str) -> None:
    assert parse_code(typed) is None


def test_a_code_that_was_shown_can_be_typed() -> None:
    code = new_code()
    assert parse_code(show_code(code)) == code
