"""Computes the figures of a simulated consortium. `figures.py` defines each of them."""

from collections.abc import Mapping, Sequence
from statistics import fmean, median
from typing import get_args

from msgspec.structs import asdict, replace

from benchmarks import harness
from benchmarks.home import day
from benchmarks.home.consortium import charters
from benchmarks.home.consortium.figures import ConsortiumDocument, Plan, judge
from benchmarks.home.consortium.job import Activity
from benchmarks.home.consortium.member import Consortium, Member
from benchmarks.home.consortium.setup import load_seconds
from benchmarks.home.machine import World
from benchmarks.home.measure import FinishedSimulation
from swarm.charter.manifest import Charter, QualityVotes, SecureSum


class FinishedConsortium(FinishedSimulation):
    """A simulation that has ended at `end_s`. `job_seconds` has each member's activities since the first round."""

    def __init__(
        self,
        charter: Charter,
        consortium: Consortium,
        world: World,
        members: Sequence[Member],
        job_seconds: Sequence[Mapping[Activity, float]],
        end_s: float,
    ) -> None:
        setup = consortium.setup
        as_pcs = day.Setup(
            peers=setup.members,
            days=end_s / day.DAY_S,
            seed=setup.seed,
            up_mbit=setup.link_mbit,
            down_mbit=setup.link_mbit,
            server_mbit=0.0,
            nat_share=0.0,
            night_share=0.0,
            servers=0,
        )
        super().__init__(charter, as_pcs, world, members)
        self._consortium = consortium
        self._members = members
        self._job_seconds = job_seconds
        self._running_s = sum(sum(seconds.values()) for seconds in job_seconds)

    def result(self, computer: harness.Machine, cpu_s: float) -> ConsortiumDocument:
        consortium = self._consortium
        # The estimates for PCs and the figure of a server do not apply.
        common = replace(self._figures(computer, cpu_s), typical_costs=None, useful_size=None, server_bytes_per_day=0)
        uploads = consortium.uploads.totals()
        mean_round_s = self._mean_round_s()
        figures = ConsortiumDocument(
            **asdict(common),
            consortium=consortium.setup,
            plan=self._plan(),
            job_time_shares={activity: self._time_share(activity) or 0.0 for activity in get_args(Activity)},
            steps_per_pass=self._steps_per_pass(),
            mean_round_s=None if mean_round_s is None else round(mean_round_s, 1),
            median_reduce_s=round(median(consortium.reduce_times_s), 1) if consortium.reduce_times_s else None,
            mean_contributors=round(fmean(record.counted for record in self._rounds), 1) if self._rounds else None,
            repeated_upload_share=round(uploads.repeated_bytes / uploads.all_bytes, 4) if uploads.sums else None,
            repeated_update_share=round(uploads.repeated_bytes / uploads.update_bytes, 4) if uploads.sums else None,
            sums=uploads.sums,
            failed_sums=uploads.failed_sums,
            lost_updates=consortium.lost_updates,
            failures=consortium.failures,
            requeues=consortium.requeues,
        )
        baseline = charters.planned_charter(replace(consortium.setup, rules="0.10"))
        return replace(figures, bars=judge(figures, baseline.training.inner_steps))

    def _plan(self) -> Plan:
        charter = self._charter
        assert isinstance(charter.aggregation, SecureSum)
        return Plan(
            fragments=charter.training.fragments,
            inner_steps=charter.training.inner_steps,
            step_s=round(self._consortium.step_s, 3),
            waits=charter.training.waits,
            group_size=charter.aggregation.group_size,
            has_quality_votes=isinstance(charter.quality, QualityVotes),
        )

    def _time_share(self, activity: Activity) -> float | None:
        if len(self._rounds) < 2 or not self._running_s:
            return None
        return round(sum(seconds.get(activity, 0.0) for seconds in self._job_seconds) / self._running_s, 4)

    def _compute_share(self) -> float | None:
        setup = self._consortium.setup
        computing = self._time_share("computing")
        loading = self._time_share("loading")
        if not computing or loading is None or setup.failure_share:
            return computing
        long_run_loading = min(1.0, load_seconds(setup) / (setup.job_hours * day.HOUR_S))
        return round(computing / (1 - loading) * (1 - long_run_loading), 4)

    def _mean_round_s(self) -> float | None:
        if len(self._rounds) < 2:
            return None
        return (self._rounds[-1].at_s - self._rounds[0].at_s) / (len(self._rounds) - 1)

    def _steps_per_pass(self) -> float | None:
        round_s = self._mean_round_s()
        if round_s is None or not self._running_s:
            return None
        pairs = zip(self._members, self._job_seconds, strict=True)
        steps = sum(seconds.get("computing", 0.0) / member.step_s for member, seconds in pairs)
        return round(steps / self._running_s * round_s * self._charter.training.fragments, 1)

    def _outage_pause_s(self) -> None:
        """Return None, because there is no server."""

    def _decay_day(self) -> None:
        """Return None, because a few rounds say little about the length of the run."""
