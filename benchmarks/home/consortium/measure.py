"""Computes the figures of a simulated consortium. `figures.py` defines each of them."""

from collections.abc import Sequence
from statistics import fmean, median
from typing import get_args

from msgspec.structs import asdict, replace

from benchmarks import harness
from benchmarks.home import day
from benchmarks.home.consortium import charters
from benchmarks.home.consortium.figures import Activity, ConsortiumDocument, Plan, judge
from benchmarks.home.consortium.member import Consortium, Member, Work
from benchmarks.home.consortium.setup import count_gpus
from benchmarks.home.machine import World
from benchmarks.home.measure import FinishedSimulation
from swarm.charter.manifest import Charter, QualityVotes, SecureSum

_WHILE_TRAINING: tuple[Activity, ...] = ("computing", "exchanging", "waiting", "scoring", "no_gateway")
"""The activities of a job that has started and is not ending yet."""


class FinishedConsortium(FinishedSimulation):
    """A simulation that has ended at `end_s`. `work` has what each member's jobs had done by then."""

    def __init__(
        self,
        charter: Charter,
        consortium: Consortium,
        world: World,
        members: Sequence[Member],
        work: Sequence[Work],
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
        self._work = work
        self._running_s = sum(sum(member.seconds.values()) for member in work)
        self._steps = sum(member.steps for member in work)
        self._open_steps = sum(member.open_steps for member in work)
        self._counted_steps = sum(member.counted_steps for member in work) + self._open_steps

    def result(self, computer: harness.Machine, cpu_s: float) -> ConsortiumDocument:
        consortium = self._consortium
        # The estimates for PCs and the figure of a server do not apply.
        common = replace(self._figures(computer, cpu_s), typical_costs=None, useful_size=None, server_bytes_per_day=0)
        uploads = consortium.uploads.totals()
        mean_round_s = self._mean_round_s()
        tokens = self._tokens_per_gpu_hour(self._counted_steps, self._running_s)
        tokens_alone = self._tokens_per_gpu_hour(
            sum(member.steps_alone for member in self._work), sum(member.seconds_alone for member in self._work)
        )
        figures = ConsortiumDocument(
            **asdict(common),
            consortium=consortium.setup,
            plan=self._plan(),
            tokens_per_gpu_hour=tokens,
            tokens_per_gpu_hour_alone=tokens_alone,
            token_cost=round(1 - tokens / tokens_alone, 4) if tokens is not None and tokens_alone else None,
            open_share=round(self._open_steps / self._steps, 4) if self._steps else None,
            passes=round(len(self._rounds) / self._charter.training.fragments, 2),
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
            requeues=sum(member.requeues for member in self._work),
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
        return round(sum(member.seconds.get(activity, 0.0) for member in self._work) / self._running_s, 4)

    def _tokens_per_gpu_hour(self, steps: float, allocated_s: float) -> int | None:
        training = self._charter.training
        gpu_hours = count_gpus(self._consortium.setup) * allocated_s / day.HOUR_S
        return round(steps * training.batch_size * training.sequence_length / gpu_hours) if gpu_hours else None

    def _compute_share(self) -> float | None:
        return self._time_share("computing")

    def _counted_share(self) -> float | None:
        return round(self._counted_steps / self._steps, 4) if self._steps else None

    def _mean_round_s(self) -> float | None:
        if len(self._rounds) < 2:
            return None
        return (self._rounds[-1].at_s - self._rounds[0].at_s) / (len(self._rounds) - 1)

    def _steps_per_pass(self) -> float | None:
        round_s = self._mean_round_s()
        if round_s is None or not self._steps:
            return None
        training_s = sum(member.seconds.get(activity, 0.0) for member in self._work for activity in _WHILE_TRAINING)
        return round(self._steps / training_s * round_s * self._charter.training.fragments, 1)

    def _outage_pause_s(self) -> None:
        """Return None, because there is no server."""

    def _decay_day(self) -> None:
        """Return None, because a few rounds say little about the length of the run."""
