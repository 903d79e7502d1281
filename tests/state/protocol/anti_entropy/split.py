"""100 nodes, cut into halves that both write for a minute: how long after it until all copies are the same.

python tests/state/protocol/anti_entropy/split.py 20        # so many seeds
"""

from __future__ import annotations

import sys
from typing import ClassVar

from tests.subjects.replication import SHARDS_USED, ReplicationSubject, StoreProcess
from zmesh.testing.scenario import Fault, Scenario, Settings, names_of, run_trial

CUT_AT_S = 4.0
CUT_S = 60.0


class Calm(StoreProcess):
    """Everybody observes every shard, so that each write goes to all 100."""

    pauses_s = (10.0,)


class Split(ReplicationSubject):
    """Has converged when all copies of each shard have seen the same."""

    process_class = Calm
    settings: ClassVar[Settings] = Settings("split", draws=())

    def complaints(self) -> list[str]:
        """Where two copies differ."""
        processes = [host.process for host in self.world.hosts.values() if isinstance(host.process, StoreProcess)]
        found = []
        for process in processes:
            process.is_user_active = False
        for number in SHARDS_USED:
            shards = [shard for process in processes if (shard := process.machine.shard(number)) is not None]
            if any(shard.committed_context != shards[0].committed_context or not shard.is_clean for shard in shards):
                found.append(f"copies of shard {number} differ")
        return found


def scenario(seed: int, nodes: int, cut_s: float = CUT_S) -> Scenario:
    """Cut in the middle, then healed."""
    cut = Fault("partition", CUT_AT_S, cut_s, tuple(names_of(nodes)[::2]))
    return Scenario("split", seed, nodes, fault_s=CUT_AT_S + cut_s, settle_s=60.0, faults=(cut,))


def main() -> None:
    """Print the seconds after the cut, for each seed."""
    for seed in range(int(sys.argv[1])):
        outcome = run_trial(scenario(seed, 100), Split)
        print(outcome.failure or outcome.settled_s, flush=True)


if __name__ == "__main__":
    main()
