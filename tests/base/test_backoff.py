"""Exponential backoff after failures, and the loops that must continue after thousands of them."""

import asyncio
import math
import random

import pytest

from zmesh.base.backoff import Backoff
from zmesh.base.incidents import IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.errors import PeerError
from zmesh.registry.discovery.addresses import Announcement
from zmesh.registry.discovery.catalogs import CatalogDiscovery
from zmesh.testing import World, direct

pytestmark = pytest.mark.computes


def test_delays_double_up_to_the_longest():
    backoff = Backoff(1.0, 5.0)
    assert [backoff.pause_s(failures) for failures in range(6)] == [1.0, 1.0, 2.0, 4.0, 5.0, 5.0]
    assert [backoff.longer(pause_s) for pause_s in (0.0, 1.0, 2.0, 4.0, 5.0)] == [1.0, 2.0, 4.0, 5.0, 5.0]


def test_jitter_shortens_a_pause_by_up_to_a_quarter():
    rng = random.Random(1)
    for failures, expected in ((1, 1.0), (3, 4.0), (4, 5.0)):
        pauses = [Backoff(1.0, 5.0).pause_s(failures, rng) for _ in range(100)]
        assert 0.75 * expected <= min(pauses) < 0.8 * expected
        assert 0.95 * expected < max(pauses) <= expected


@pytest.mark.parametrize("failures", [1025, 10**400], ids=["a thousand", "more than a float holds"])
def test_no_number_of_failures_overflows(failures):
    assert Backoff(1e-6, 86_400.0).pause_s(failures) == 86_400.0
    assert math.isfinite(Backoff(1.0).pause_s(failures))


class Catalog:
    """Fails while it is down, and notes when it is asked. A real server cannot run under a virtual clock."""

    def __init__(self):
        self.is_down = True
        self.asked_at = {"register": [], "list": []}

    def _ask(self, what):
        self.asked_at[what].append(asyncio.get_running_loop().time())
        if self.is_down:
            raise PeerError("the catalog is down")

    async def register(self, own):
        self._ask("register")

    async def listings(self):
        self._ask("list")
        yield {"b": Announcement(node_id="b", mesh_id="m", hosts=("192.0.2.1",), port=7654)}  # never dialled
        await asyncio.Event().wait()

    async def withdraw(self, timeout_s):
        pass

    async def close(self):
        pass


def test_a_node_registers_and_finds_others_when_a_catalog_is_back_after_hours():
    catalog, found, own = Catalog(), [], Announcement(node_id="a", mesh_id="m", hosts=("127.0.0.1",), port=7650)

    async def main():
        ignored = dict.fromkeys(("gone", "nearby", "failed"), lambda _: None)
        discovery = CatalogDiscovery(
            "catalog", catalog, own, lambda: own, Tasks(IncidentLog(print)), found=found.append, **ignored
        )
        await discovery.start()
        await asyncio.sleep(5 * 3600)
        catalog.is_down = False
        await asyncio.sleep(8)
        state = discovery.state
        await discovery.stop()
        return state

    assert direct(World(1), main()) == "registered, 1 other node listed"
    assert [node.port for node in found] == [7654]
    for times in catalog.asked_at.values():
        assert times[:6] == [0, 1, 3, 7, 15, 23]
        assert len(times) > 2000
