"""Fixtures for the tests of stopped nodes."""

import pytest

from zmesh.state.weak.noticed_writes import NoticedWrites


@pytest.fixture
def without_notices(monkeypatch):
    """Treat all writes like merged ones, which no running node announces. Notices would make readers wait anyway."""

    async def do_not_wait(*_arguments, **_options):
        pass

    monkeypatch.setattr(NoticedWrites, "wait", do_not_wait)
