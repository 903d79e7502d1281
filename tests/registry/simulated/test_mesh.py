"""Whole nodes under the faults that last. `make soak` runs more seeds, and `make mistakes` those that must fail."""

import pytest

from tests.subjects.mesh import SmallMeshSubject
from zmesh.testing import assert_holds


# The first has an empty and an older disk, a full one, and clocks that are set back; the second a long pause.
@pytest.mark.sweep
@pytest.mark.parametrize("seed", [943, 3188])
def test_nothing_acknowledged_is_lost_and_all_work_continues_within_ten_seconds(seed):
    assert_holds(SmallMeshSubject, seed)
