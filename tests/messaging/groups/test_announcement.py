"""Whom a publisher waits for before its first message."""

from zmesh.messaging.groups.interests.announcement import PublisherAnnouncement


def test_declining_broadcasts_answers_only_an_announcement_that_was_made():
    announcement = PublisherAnnouncement(announce=lambda: None, hears_broadcasts=lambda node_id: False)
    announcement.add_peer("b")
    # The peer counts the mesh as wide for a moment, and may have disconnected when this node begins to publish.
    announcement.declined("b")
    announcement.begin()
    assert list(announcement.awaited) == ["b"]
    announcement.declined("b")
    assert not announcement.awaited
