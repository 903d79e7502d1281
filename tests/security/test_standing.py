"""Which rulings make the sender of a waiting message count as revoked."""

import pytest

from tests.security.test_forgetting import Issuer
from zmesh.base.model import now_ms
from zmesh.security.ca.authority import DAY_MS
from zmesh.security.standing import SenderStanding

pytestmark = pytest.mark.computes


def standing_at(issuer, certificates):
    return SenderStanding("server", issuer.keystore.open_rulings(), lambda node_id: b"", certificates.get)


@pytest.mark.parametrize("is_certificate_known", [True, False])
def test_expired_certificate_counts_as_revoked_only_after_a_revocation(tmp_path, monkeypatch, is_certificate_known):
    monkeypatch.setattr("tests.security.test_forgetting.now_ms", lambda: now_ms() - 800 * DAY_MS)
    issuer = Issuer(tmp_path)
    machines = {name: issuer.admit(name).certificate for name in ("honest", "stolen")}
    issuer.keystore.administration().revoke("stolen", {}, issuer.now)
    standing = standing_at(issuer, machines)
    revoked = [
        name
        for name, certificate in machines.items()
        if standing.revocation_of(name, issuer.now + 1, certificate if is_certificate_known else b"")
    ]
    assert revoked == ["stolen"]


def test_message_of_a_revoked_name_without_any_certificate_counts_as_revoked(tmp_path):
    issuer = Issuer(tmp_path)
    issuer.admit("stolen")
    issuer.keystore.administration().revoke("stolen", {}, issuer.now)
    standing = standing_at(issuer, {})
    assert standing.revocation_of("stolen/2", issuer.now + DAY_MS).at_ms == issuer.now
    assert standing.revocation_of("stranger", 0) is None
