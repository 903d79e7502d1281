"""``ScrapedHealth``: the health of the mesh, as the metrics of one node report it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from zmesh import AgentNetwork, JobCounts
from zmesh.base.process.tasks import MAX_QUERIED
from zmesh.frontend.health import (
    UP,
    MeshHealth,
    NodeReport,
    admitted_machines,
    ask_node,
    assess,
    count_dead_letters,
    offline_machines,
)

# A node has this long for both of its answers, so that a scrape stays well within the timeout of Prometheus.
REPORT_TIMEOUT_S: Final = 2.0


class ScrapedHealth:
    """Keeps the reports of the nodes between scrapes.

    Every node of a mesh may be scraped. So a scrape asks at most ``MAX_QUERIED`` other nodes, and those of a larger
    mesh take turns. The methods get the network as an argument, because this object must not keep it alive.
    """

    def __init__(self) -> None:
        # The oldest report comes first.
        self._reports: dict[str, NodeReport] = {}
        self._offline: list[str] = []

    async def refresh(self, network: AgentNetwork) -> None:
        own = network.node_id
        others = [node.node_id for node in network.registry.nodes() if node.status in UP and not node.is_client]
        unasked = [name for name in others if name not in self._reports]
        present = set(others)
        turns = [name for name in (*unasked, *self._reports) if name in present and name != own]
        asked = [own, *turns[:MAX_QUERIED]]

        reports = await asyncio.gather(*(_report_of(network, name) for name in asked))
        unchanged = present.difference(asked)
        self._reports = {name: report for name, report in self._reports.items() if name in unchanged}
        self._reports.update(zip(asked, reports, strict=True))
        self._offline = offline_machines(network, await admitted_machines(network))

    def assess(self, network: AgentNetwork, jobs: Sequence[JobCounts] | None) -> MeshHealth:
        return assess(network, self._reports, jobs, self._offline)


async def _report_of(network: AgentNetwork, node_id: str) -> NodeReport:
    deadline = asyncio.get_running_loop().time() + REPORT_TIMEOUT_S
    report = await ask_node(network, node_id, REPORT_TIMEOUT_S)
    if not report.is_silent:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                return replace(report, dead_letters=await count_dead_letters(network, node_id, REPORT_TIMEOUT_S))
    return report
