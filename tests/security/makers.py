"""Makes meshes, nodes and enrolments with real keys and files."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from zmesh.errors import KeystoreError
from zmesh.security import parse_join_string
from zmesh.security.ca.enrolment import Enrolment, make_request, open_answer
from zmesh.security.crypto.certificates import Identity, Verifier
from zmesh.security.keystore import Keystore

NOW = 1_700_000_000_000
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
YEAR_MS = 365 * DAY_MS
ADDRESSES = ("tcp://10.0.0.5:7650",)
# Roles need a policy. This one restricts nobody.
OPEN_POLICY = b'[everyone]\nmay.do = "everything"\n'


def put_open_policy(keystore: Keystore) -> None:
    keystore.administration().put_policy(OPEN_POLICY, (), NOW, is_observed=False)


@contextmanager
def small_disk(place: Path) -> Iterator[Callable[[], Path]]:
    """A disk of 1 MiB at this place, and a function that leaves no byte of it free; it returns the file to remove."""
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    if shutil.which("mount") is None or os.geteuid() != 0:
        pytest.skip("mounting takes root")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m,mode=700", "tmpfs", str(place)], check=True)

    def fill() -> Path:
        ballast = place / "ballast"
        with suppress(OSError), ballast.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        return ballast

    try:
        yield fill
    finally:
        subprocess.run(["umount", "-l", str(place)], check=True)


def founded(home: Path, mesh: str = "lab", now_ms: int = NOW) -> Keystore:
    keystore = Keystore(home, mesh)
    keystore.found(now_ms)
    return keystore


def identity_of(keystore: Keystore, node_id: str | None = None, *, client: bool = False, now_ms: int = NOW) -> Identity:
    claim = keystore.claim(node_id, client=client, now_ms=now_ms)
    claim.release()
    return claim.identity


def verifier_of(identity: Identity) -> Verifier:
    return Verifier(identity.mesh_id, identity.authority_public)


def enrolled(founder: Keystore, joiner: Keystore, name: str, now_ms: int = NOW, roles: Sequence[str] = ()) -> Enrolment:
    """Run the exchange between two machines. Returns what the joining machine stores."""
    invitation = parse_join_string(founder.authority().create_invitation(now_ms, HOUR_MS, ADDRESSES, roles=roles))
    name, keys = joiner.to_enrol(name)
    answer = founder.authority().enrol(make_request(invitation, name, keys), now_ms)
    return open_answer(invitation, keys, answer, now_ms)


def joined(founder: Keystore, home: Path, name: str = "laptop", now_ms: int = NOW) -> Keystore:
    """The keystore of a second, enrolled machine."""
    joiner = Keystore(home, "lab")
    joiner.save_enrolled(enrolled(founder, joiner, name, now_ms))
    return joiner


def sentence(keystore: Keystore, node_id: str | None = None, *, client: bool = False, now_ms: int = NOW) -> str:
    """The one-line error message of a claim that fails."""
    with pytest.raises(KeystoreError) as caught:
        keystore.claim(node_id, client=client, now_ms=now_ms)
    assert "\n" not in str(caught.value)
    return str(caught.value)
