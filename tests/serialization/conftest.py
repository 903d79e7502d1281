import pytest

from zmesh.serialization.mismatch import warn_once


@pytest.fixture
def warned(caplog):
    """Returns the only warning about values so far, or None. Those of earlier tests are forgotten."""
    warn_once.cache_clear()

    def only_warning():
        texts = [record.getMessage() for record in caplog.records if record.name == "zmesh.functions"]
        assert len(texts) <= 1, texts
        return texts[0] if texts else None

    return only_warning
