"""Which connections of a ROUTER count as ignored."""

import pytest

from zmesh.base.process.hidden_conflicts import IgnoredPeers
from zmesh.base.system import TcpCounters

SENT = 301


@pytest.mark.parametrize(
    ("uses_curve", "other_id", "surpluses", "is_ignored"),
    [
        (False, b"a", [28, 28, 41], True),
        (True, b"a", [400, 400, 400], True),
        (False, b"a", [0, 28, 28], False),  # The message has only just arrived.
        (False, b"a", [27, 27, 27], False),  # An idle client of zmesh.patterns has only sent its id.
        (False, b"a" * 36, [36, 36, 36], False),
        (True, b"a", [302, 302, 302], False),
        (False, b"a", [28, 2000, 4000], False),  # A large message is in transit.
        (False, b"\0abcd", [99, 99, 99], False),  # No peer has chosen an id.
    ],
)
def test_a_connection_is_ignored_if_a_message_has_arrived_two_seconds_ago(uses_curve, other_id, surpluses, is_ignored):
    peers = IgnoredPeers(uses_curve=uses_curve)
    for descriptor in 1, 2, 3:
        peers.accepted(descriptor)
    peers.heard(1, other_id)
    peers.closed(2)
    found = [
        peers.find(now, lambda _, surplus=surplus: TcpCounters(SENT + surplus, SENT, has_send_queue=False))
        for now, surplus in enumerate(surpluses)
    ]
    assert found == [[], [], [3] if is_ignored else []]
