"""Becoming a member of a mesh, and the renewal of certificates before they end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from perf.harness.servers import free_port
from tests.node.control.mesh import Node
from tests.security.makers import DAY_MS, HOUR_MS, NOW, YEAR_MS, founded, identity_of, joined, verifier_of
from tests.support.real_meshes import in_loop
from tests.transport.ends import StoppedClock, until
from zmesh import InvitationError, NetworkConfig
from zmesh.base.incidents import Incident, IncidentLog
from zmesh.base.model import now_ms
from zmesh.node import real_identity
from zmesh.node.control.handshake.enrolment import SPARE_AFTER_S, enrol
from zmesh.node.real_environment import INVALID_INTERVAL_S, WARNINGS_MS, CertificateRenewal, take_identity
from zmesh.security import parse_join_string
from zmesh.security.crypto.keys import FileLock, NodeKeys
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import GUARD, IdentityLock


@pytest.fixture
def keystore(tmp_path: Path) -> Keystore:
    return founded(tmp_path / "founder", now_ms=now_ms())


def member_with_days_left(keystore: Keystore, home: Path, days: int) -> int:
    """A machine that was enrolled long ago; when its certificate ends."""
    enrolled_ms = now_ms() - YEAR_MS + days * DAY_MS
    joined(keystore, home, "laptop", enrolled_ms)
    return enrolled_ms + YEAR_MS


def take(keystore: Keystore, home: Path, address: str) -> int:
    """Start with a new join string that names the address; when the certificate it starts with ends."""
    join = keystore.authority().create_invitation(now_ms(), HOUR_MS, (address,))
    membership = take_identity(NetworkConfig(home=home, join=join))
    membership.claim.release()
    assert membership.claim.identity.node_id == "laptop"
    return membership.claim.identity.vouched_until_ms


def test_a_member_whose_certificate_ends_soon_is_renewed_by_a_join_string(keystore: Keystore, tmp_path: Path) -> None:
    ends = member_with_days_left(keystore, tmp_path / "home", 20)
    with Node(identity_of(keystore, now_ms=now_ms()), authority=keystore.authority()) as node:
        assert take(keystore, tmp_path / "home", f"tcp://127.0.0.1:{node.port}") > ends + 300 * DAY_MS


def test_a_member_starts_all_the_same_when_nobody_renews_it(
    keystore: Keystore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(real_identity, "ENROL_TIMEOUT_S", 0.1)
    ends = member_with_days_left(keystore, tmp_path / "home", 20)
    assert take(keystore, tmp_path / "home", f"tcp://127.0.0.1:{free_port()}") == ends
    assert "was not renewed: this machine was not admitted" in caplog.text


def test_a_member_with_time_left_asks_nobody(keystore: Keystore, tmp_path: Path) -> None:
    ends = member_with_days_left(keystore, tmp_path / "home", 40)
    assert take(keystore, tmp_path / "home", f"tcp://127.0.0.1:{free_port()}") == ends


def test_a_machine_that_is_no_member_does_not_start(
    keystore: Keystore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(real_identity, "ENROL_TIMEOUT_S", 0.1)
    with pytest.raises(InvitationError, match="this machine was not admitted"):
        take(keystore, tmp_path / "home", f"tcp://127.0.0.1:{free_port()}")
    assert not (tmp_path / "home").exists()


def test_a_server_that_does_not_know_its_public_address_is_asked_at_the_bootstrap_address(
    keystore: Keystore, tmp_path: Path
) -> None:
    join = keystore.authority().create_invitation(now_ms(), HOUR_MS, (f"tcp://127.0.0.1:{free_port()}",))
    with Node(identity_of(keystore, now_ms=now_ms()), authority=keystore.authority()) as node:
        membership = take_identity(NetworkConfig(home=tmp_path / "a", join=join, bootstrap=f"127.0.0.1:{node.port}"))
        membership.release()
        assert membership.identity.mesh_id == keystore.authority().mesh_id
        assert f"127.0.0.1:{node.port}" in membership.addresses, "which are stored for the other programs here"
        invitation = parse_join_string(join)
        spare = [f"127.0.0.1:{node.port}"]
        with pytest.raises(InvitationError, match="was not admitted within"):  # the refusal there has not ended it
            enrol(invitation, "b", NodeKeys.generate(), SPARE_AFTER_S + 0.3, spare=spare)


def test_a_machine_whose_clock_is_wrong_is_a_member_once_that_is_set(
    keystore: Keystore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "home"
    with Node(identity_of(keystore, now_ms=now_ms()), authority=keystore.authority()) as node:
        address = f"tcp://127.0.0.1:{node.port}"
        join = keystore.authority().create_invitation(now_ms(), HOUR_MS, (address,))
        with monkeypatch.context() as wrong:
            wrong.setattr(real_identity, "now_ms", lambda: now_ms() - 3 * YEAR_MS)
            with pytest.raises(
                InvitationError, match=r"has joined .* as 'laptop'.* 109. days apart: correct the wrong one"
            ):
                take_identity(NetworkConfig(home=home, join=join, node_id="laptop"))
    membership = take_identity(NetworkConfig(home=home))
    membership.release()
    assert (membership.identity.node_id, membership.identity.mesh_id) == ("laptop", keystore.authority().mesh_id)


async def next_check(timers: StoppedClock) -> None:
    await timers.advance(INVALID_INTERVAL_S)
    await until(lambda: timers.has_timers, "the review has ended")


@in_loop
async def test_a_founder_that_started_with_a_wrong_clock_is_right_soon_after_it_is_set(keystore: Keystore) -> None:
    clock = [now_ms() - 3 * YEAR_MS]
    claim = keystore.claim("a", client=False, now_ms=clock[0])
    renewed = asyncio.Event()
    renewal = CertificateRenewal(
        keystore,
        claim,
        client=False,
        renewed=renewed.set,
        incidents=IncidentLog(lambda incident: None),
        clock=lambda: clock[0],
    )
    with closing(StoppedClock()) as timers:
        running = asyncio.create_task(renewal.run())
        await next_check(timers)
        clock[0] = now_ms()
        await next_check(timers)
        assert renewed.is_set()
        running.cancel()
    verifier_of(claim.identity).verify(claim.identity.certificate, now_ms())
    claim.release()


@in_loop
async def test_a_certificate_that_has_ended_is_replaced_soon(keystore: Keystore, tmp_path: Path) -> None:
    home = tmp_path / "home"
    ends = member_with_days_left(keystore, home, 1)
    membership = take_identity(NetworkConfig(home=home))
    renewed = asyncio.Event()
    renewal = CertificateRenewal(
        membership.keystore,
        membership.claim,
        client=False,
        renewed=renewed.set,
        incidents=IncidentLog(lambda incident: None),
        clock=lambda: ends + DAY_MS,
    )
    with closing(StoppedClock()) as timers:
        running = asyncio.create_task(renewal.run())
        await next_check(timers)
        assert not renewed.is_set()
        joined(keystore, home, "laptop", ends + DAY_MS)
        await next_check(timers)
        assert renewed.is_set()
        running.cancel()
    membership.release()


def test_a_mesh_that_is_just_being_made_is_not_taken_for_one(keystore: Keystore, tmp_path: Path) -> None:
    """It is made in a hidden directory, which gets its name when it is whole."""
    home = tmp_path / "home"
    half = home / ".lab.0123456789ab"
    half.mkdir(parents=True)
    (half / "mesh.msgpack").write_bytes(b"")
    assert NetworkConfig(home=home).mesh_name == "default"


def test_each_start_of_a_node_is_numbered_above_the_last_whatever_the_clock_says(
    keystore: Keystore, tmp_path: Path
) -> None:
    at_ms = now_ms()
    numbers: list[int] = []
    for clock_ms in (at_ms, at_ms + 5, at_ms + 5, at_ms - DAY_MS):
        claim = keystore.claim("desk", client=False, now_ms=clock_ms)
        numbers.append(claim.incarnation)
        claim.release()
    assert numbers[:2] == [at_ms, at_ms + 5]  # the clock, as long as it goes forwards
    assert numbers == sorted(set(numbers))
    assert numbers[3] - numbers[2] >= 1_000_000  # room for the sessions of the life before


@pytest.mark.parametrize("client", [False, True])
def test_a_running_node_can_take_a_higher_incarnation_than_others_remember(keystore: Keystore, client: bool) -> None:
    at_ms = now_ms()
    keystore.claim("desk", client=False, now_ms=at_ms).release()
    claim = keystore.claim("desk", client=client, now_ms=at_ms + 1)
    number = claim.renumber(at_ms + 2, at_ms + DAY_MS)
    assert number == claim.incarnation == at_ms + DAY_MS + 1_000_000
    assert claim.renumber(at_ms + 3, 7) > number
    last = claim.incarnation
    claim.release()
    again = keystore.claim("desk", client=False, now_ms=at_ms + 4)
    assert client or again.incarnation > last  # of a client nothing is kept
    again.release()


class Running:
    """A node of a key directory, as far as renewal is concerned."""

    def __init__(self, keystore: Keystore, node_id: str | None = None, *, client: bool = False) -> None:
        self.now = NOW
        self.claim: IdentityLock = keystore.claim(node_id, client=client, now_ms=NOW)
        self.shown: list[bytes] = []  # the certificates that were announced to the mesh
        self.incidents: list[Incident] = []
        self._renewal = CertificateRenewal(
            keystore,
            self.claim,
            client=client,
            renewed=lambda: self.shown.append(self.claim.identity.certificate),
            incidents=IncidentLog(self.incidents.append),
            clock=lambda: self.now,
        )

    def review(self, since_start_ms: int) -> None:
        self.now = NOW + since_start_ms
        asyncio.run(self._renewal.renew_if_due())

    @property
    def good_until(self) -> int:
        """When the certificate ends, in milliseconds since the start; checked as another node would."""
        identity = self.claim.identity
        verified = verifier_of(identity).verify(identity.certificate, self.now, identity.curve_public)
        assert verified.name == identity.node_id
        return verified.not_after_ms - NOW


@pytest.fixture
def founder(tmp_path: Path) -> Keystore:
    return founded(tmp_path / "founder")


@pytest.fixture
def laptop(founder: Keystore, tmp_path: Path) -> Keystore:
    return joined(founder, tmp_path / "joiner")


@pytest.fixture
def start() -> Iterator[Callable[..., Running]]:
    """Starts nodes, which give their names up at the end of the test."""
    started: list[Running] = []

    def make(keystore: Keystore, node_id: str | None = None, *, client: bool = False) -> Running:
        started.append(Running(keystore, node_id, client=client))
        return started[-1]

    yield make
    for node in started:
        node.claim.release()


def test_the_founder_renews_in_the_second_half_of_the_life_and_keeps_its_keys(
    start: Callable[..., Running], founder: Keystore
) -> None:
    node = start(founder)
    before = node.claim.identity
    node.review(100 * DAY_MS)
    assert (node.good_until, node.shown) == (YEAR_MS, [])
    node.review(200 * DAY_MS)
    assert node.good_until == 200 * DAY_MS + YEAR_MS
    assert node.shown == [node.claim.identity.certificate]
    assert (node.claim.identity.curve_public, node.claim.identity.node_id) == (before.curve_public, before.node_id)
    node.review(201 * DAY_MS)
    assert len(node.shown) == 1
    node.review(900 * DAY_MS)  # it was suspended: late, but it comes back
    assert node.good_until == 900 * DAY_MS + YEAR_MS
    assert node.incidents == []


@pytest.mark.computes
@pytest.mark.parametrize(
    ("node_id", "client", "life_ms"),
    [("laptop/2", False, 30 * DAY_MS), pytest.param(None, True, 2 * DAY_MS, marks=pytest.mark.slow)],
)
def test_an_enrolled_machine_renews_the_names_under_its_own(
    start: Callable[..., Running], laptop: Keystore, node_id: str | None, client: bool, life_ms: int
) -> None:
    node = start(laptop, node_id, client=client)
    for since_start_ms in range(0, 300 * DAY_MS, life_ms // 4):
        node.review(since_start_ms)
        assert node.good_until >= since_start_ms + life_ms // 2
    assert node.incidents == []
    for since_start_ms in range(300 * DAY_MS, YEAR_MS, life_ms // 4):
        node.review(since_start_ms)
        assert node.good_until <= YEAR_MS  # the authority has vouched for no more
    assert {incident.kind for incident in node.incidents} == {"certificate_expires"}


def test_a_client_renews_its_short_certificate(start: Callable[..., Running], laptop: Keystore) -> None:
    node = start(laptop, client=True)
    node.review(DAY_MS + HOUR_MS)
    assert (node.good_until, node.incidents) == (3 * DAY_MS + HOUR_MS, [])


def test_an_expiry_that_only_the_authority_can_prevent_is_announced_in_stages(
    start: Callable[..., Running], laptop: Keystore
) -> None:
    node = start(laptop)
    told = []
    for left_ms in (40 * DAY_MS, 30 * DAY_MS, 29 * DAY_MS, 7 * DAY_MS, 6 * DAY_MS, DAY_MS, HOUR_MS, -HOUR_MS, -DAY_MS):
        node.review(YEAR_MS - left_ms)
        told.append(len(node.incidents))
    assert told == [0, 1, 1, 2, 2, 3, 3, 4, 4]
    assert len(WARNINGS_MS) == 4
    assert {(incident.kind, incident.source) for incident in node.incidents} == {("certificate_expires", "laptop")}
    assert "expires in 30 days" in node.incidents[0].reason
    assert "has expired" in node.incidents[-1].reason
    for incident in node.incidents:
        assert "start one (see 'zmesh authority list'), or run `zmesh invite` there" in incident.reason
        assert "\n" not in incident.reason


@pytest.mark.parametrize("node_id", ["laptop", "laptop/2"])
def test_a_running_node_takes_up_what_a_new_enrolment_brought(
    start: Callable[..., Running], founder: Keystore, laptop: Keystore, tmp_path: Path, node_id: str
) -> None:
    node = start(laptop, node_id)
    node.review(340 * DAY_MS)
    assert len(node.incidents) == 1
    joined(founder, tmp_path / "joiner", "laptop", NOW + 340 * DAY_MS)
    node.review(340 * DAY_MS + HOUR_MS)
    assert node.claim.identity.vouched_until_ms == NOW + 340 * DAY_MS + YEAR_MS
    assert node.shown[-1] == node.claim.identity.certificate
    node.review(YEAR_MS + DAY_MS)
    assert node.good_until > YEAR_MS + DAY_MS
    assert len(node.incidents) == 1


def test_a_failed_renewal_is_reported_once_and_retried(
    start: Callable[..., Running], founder: Keystore, tmp_path: Path
) -> None:
    node = start(founder)
    key = tmp_path / "founder/lab/authority/key.msgpack"
    key.chmod(0o644)
    for day in (200, 201):
        node.review(day * DAY_MS)
    (incident,) = node.incidents
    assert incident.kind == "renewal_failed"
    assert str(key) in incident.reason
    node.review(340 * DAY_MS)
    assert "renewal has failed, as reported earlier" in node.incidents[-1].reason
    key.chmod(0o600)
    node.review(341 * DAY_MS)
    assert node.good_until == 341 * DAY_MS + YEAR_MS


def test_a_node_lists_the_local_nodes_without_waiting_for_another_process(keystore: Keystore, tmp_path: Path) -> None:
    home = next(path for path in tmp_path.rglob("mesh.msgpack")).parents[1]
    credentials = take_identity(NetworkConfig(home=home, node_id="first"))
    guard = FileLock(credentials.directory.parent / GUARD)
    try:
        credentials.announce(["tcp://127.0.0.1:7650"])
        assert guard.try_acquire()
        assert [node.node_id for node in credentials.local_nodes()] == ["first"]
    finally:
        guard.release()
        credentials.release()
