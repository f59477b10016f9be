"""A swarm's training that also counts what the guards do to its honest updates."""

from unittest.mock import patch

from benchmarks.scaling.jobs import SwarmJob
from swarm.reduce.guarded_sum import GuardedSum, Merged


class WatchedJob(SwarmJob, frozen=True, kw_only=True):
    def run(self) -> tuple[float, ...]:
        """The number of guarded means, that of the updates which they left out, and then the losses."""
        merge = GuardedSum.merge
        left_out = list[int]()

        def counting(updates: GuardedSum) -> Merged:
            merged = merge(updates)
            left_out.append(len(merged.left_out))
            return merged

        with patch.object(GuardedSum, "merge", counting):
            losses = super().run()
        return len(left_out), sum(left_out), *losses
