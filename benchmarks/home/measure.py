"""Computes the figures of a finished `tapestry bench home` from its log. `figures.py` defines each of them.

A *session* is one period in which a machine is on, and a PC is *counted* once a committed round includes its update.
*Steady* PCs are on around the clock, and *night* PCs only at night. In a *rough* run some PCs break, and are *named*
when a peer objects to their work.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from statistics import median

from msgspec.structs import replace

from benchmarks import harness
from benchmarks.home import bars
from benchmarks.home.conduct import Case, Conduct
from benchmarks.home.day import DAY_S, Setup, Span, average_swarm, expected_swarm, outages
from benchmarks.home.figures import Document, Level, Sample, SwarmSize
from benchmarks.home.links import DHT
from benchmarks.home.log import OPEN_ROUNDS, Round, Session
from benchmarks.home.machine import Machine, World
from peers.founding.useful_size import predict_useful_size
from swarm.charter.manifest import DECAY_SHARE, Charter
from swarm.storage.tokens import count_tokens

_ON_TIME_FACTOR = 1.1
"""A round is on time if its roster follows the previous one within this multiple of `round_seconds`."""
_MAX_SAMPLES = 300
_MAX_TIMETABLE_DAYS = 90
"""The PCs' timetables are drawn for at most this many days, to estimate their average number in the long run."""


class FinishedSimulation:
    """The log and the counters of a simulation that has ended, and the figures that follow from them."""

    def __init__(self, charter: Charter, setup: Setup, world: World, machines: Sequence[Machine]) -> None:
        self._charter = charter
        self._setup = setup
        self._world = world
        self._end_s = setup.days * DAY_S
        self._planned_days = (charter.run.expires - charter.run.created) / DAY_S
        self._rounds = world.log.rounds()
        self._hosts = [machine.link.host for machine in machines]
        self._server_link = machines[0].link
        self._pc_links = [machine.link for machine in machines[setup.servers :]]

        self._sessions = [session for session in world.log.sessions if session.is_pc]
        self._healthy_sessions = [session for session in self._sessions if not self._hosts[session.host].fault]
        self._steady_sessions = self._healthy_sessions_of("steady")
        self._night_sessions = self._healthy_sessions_of("night")

    def result(self, computer: harness.Machine, cpu_s: float) -> Document:
        """Return all figures, with the verdicts on their targets. `computer` ran the simulation in `cpu_s` seconds."""
        figures = self._figures(computer, cpu_s)
        plain_bars = bars.judge_plain_run(
            figures,
            steady_sessions=self._steady_sessions,
            night_sessions=self._night_sessions,
            outage_pause_s=self._outage_pause_s(),
        )
        plain = replace(figures, bars=plain_bars)
        if self._world.conduct is None:  # only a rough run tracks the PCs' conduct
            return plain
        return with_rough_bars(plain, self._world.conduct, self._night_sessions)

    def _figures(self, computer: harness.Machine, cpu_s: float) -> Document:
        charter = self._charter
        log = self._world.log
        usage = self._world.usage
        has_timed_rounds = charter.training.round_seconds > 0
        on_time = self._on_time()
        outage_pause_s = self._outage_pause_s()
        owner_shares = [record.owner_share for record in self._rounds if record.dialable >= 3]
        return Document(
            machine=computer,
            cpu_s=round(cpu_s, 1),
            setup=self._setup,
            parameters=charter.model.parameters,
            round_seconds=charter.training.round_seconds,
            quorum=charter.quorum.kind,
            rounds=len(self._rounds),
            forks=log.forks,
            compute_share=self._compute_share(),
            counted_share=self._counted_share(),
            newcomer_s=_longest_wait_s(self._steady_sessions, self._end_s),
            return_s=_longest_wait_s(self._night_sessions, self._end_s),
            never_counted=sum(session.counted_s is None for session in self._sessions),
            longest_pause_s=round(max(to_s - from_s for from_s, to_s in self._pauses())),
            outage_pause_s=None if outage_pause_s is None else round(outage_pause_s),
            largest_owner_share=median(owner_shares) if owner_shares else None,
            peak_owner_share=max(owner_shares, default=None),
            leader_bytes_per_round=self._leader_bytes(),
            busiest_bytes_per_round=round(max((record.busiest_bytes for record in self._later_rounds()), default=0)),
            full_rounds=longest_streak([record.counted == self._setup.peers for record in self._rounds], on_time),
            on_time_share=_share(sum(on_time), len(on_time)) if has_timed_rounds else None,
            disk_bytes_per_day=self._per_day(max(pc.costs().growth_bytes for pc in usage.accounts.values())),
            owner_disk_bytes_per_day=self._max_daily_growth_bytes(owns_chunks=True),
            other_disk_bytes_per_day=self._max_daily_growth_bytes(owns_chunks=False),
            written_bytes_per_day=self._per_day(max(pc.costs().written_bytes for pc in usage.accounts.values())),
            non_voter_written_bytes_per_day=self._max_daily_non_voter_written_bytes(),
            typical_costs=usage.typical_costs(charter),
            sent_bytes_per_day=self._per_day(max(sum(link.sent_bytes.values()) for link in self._pc_links)),
            server_bytes_per_day=self._per_day(sum(self._server_link.sent_bytes.values())),
            dht_bytes_per_day=self._per_day(max(link.sent_bytes[DHT] for link in self._pc_links)),
            swarm_size=swarm_size(self._sessions, [host.speed for host in self._hosts], self._end_s),
            useful_size=predict_useful_size(charter) if has_timed_rounds else None,
            planned_days=self._planned_days,
            planned_tokens=charter.lr_decay.tokens or None,
            decay_day=self._decay_day(),
            errors=log.errors,
            bars=[],
            samples=_samples(self._rounds),
        )

    def _healthy_sessions_of(self, kind: str) -> list[Session]:
        return [session for session in self._healthy_sessions if self._hosts[session.host].kind == kind]

    def _compute_share(self) -> float | None:
        computing_s = sum(session.computing_s for session in self._sessions)
        participating_s = sum(
            session.last_on_s(self._end_s) - session.joined_s
            for session in self._sessions
            if session.joined_s is not None
        )
        return _share(computing_s, participating_s)

    def _counted_share(self) -> float | None:
        counted_tokens = sum(record.tokens for record in self._rounds)
        countable_tokens = sum(session.tokens - self._pending_tokens(session) for session in self._healthy_sessions)
        return _share(counted_tokens, countable_tokens)

    def _pending_tokens(self, session: Session) -> float:
        """Return a PC's tokens that no round could have counted yet when the simulation ended."""
        if session.to_s is not None:
            return 0.0
        pending_tokens = session.open_tokens
        if session.last_update_round > self._world.log.head:
            pending_tokens += session.last_update_tokens
        # Without this limit, the tokens of a stuck trainer would never count as lost.
        round_s = bars.allowed_round_s(self._charter.training.round_seconds)
        return min(pending_tokens, OPEN_ROUNDS * round_s * session.tokens_per_s)

    def _pauses(self) -> list[Span]:
        """Return the periods from each round with updates to the next one, or to the end of the simulation."""
        if not self._rounds:
            return [(0.0, self._end_s)]
        commit_times_s = [record.at_s for record in self._rounds]
        return list(pairwise([*commit_times_s, self._end_s]))

    def _outage_pause_s(self) -> float | None:
        """Return the longest pause that overlaps an outage of the server. An outage that is not over is left out."""
        durations_s: list[float] = []
        for outage_from_s, outage_to_s in outages(self._setup):
            if outage_to_s > self._end_s:
                continue
            for from_s, to_s in self._pauses():
                if from_s < outage_to_s and to_s > outage_from_s:
                    durations_s.append(to_s - from_s)
        return max(durations_s, default=None)

    def _on_time(self) -> list[bool]:
        """Return for each round but the first whether it followed the previous one on time."""
        max_gap_s = _ON_TIME_FACTOR * self._charter.training.round_seconds
        return [later.roster_s - earlier.roster_s <= max_gap_s for earlier, later in pairwise(self._rounds)]

    def _later_rounds(self) -> list[Round]:
        """Return all rounds but the first, whose traffic includes that of the run's start."""
        return self._rounds[1:]

    def _leader_bytes(self) -> int:
        max_counted = max((record.counted for record in self._rounds), default=0)
        fullest_rounds = [record for record in self._later_rounds() if record.counted == max_counted]
        return round(max((record.leader_bytes for record in fullest_rounds), default=0))

    def _max_daily_growth_bytes(self, *, owns_chunks: bool) -> int | None:
        accounts = [account for account in self._world.usage.accounts.values() if account.owns_chunks == owns_chunks]
        if not accounts:
            return None
        return self._per_day(max(account.costs().growth_bytes for account in accounts))

    def _max_daily_non_voter_written_bytes(self) -> int | None:
        usage = self._world.usage
        accounts = [account for peer, account in usage.accounts.items() if peer not in usage.voters]
        if not accounts:
            return None
        return self._per_day(max(account.costs().written_bytes for account in accounts))

    def _per_day(self, size_bytes: float) -> int:
        return round(size_bytes / self._setup.days)

    def _decay_day(self) -> float | None:
        """Extrapolate the day on which the learning rate begins to decay, from the tokens per GPU in the simulation."""
        planned_tokens = self._charter.lr_decay.tokens
        recorded_tokens = sum(count_tokens(self._charter, record.claims) for record in self._rounds)
        if not (planned_tokens and recorded_tokens):
            return None
        last_round_s = self._rounds[-1].roster_s
        _, simulated_gpus = average_swarm(self._hosts, last_round_s)
        # The first day has a short night, so later days have more GPUs on average.
        _, later_gpus = expected_swarm(self._setup, min(self._planned_days, _MAX_TIMETABLE_DAYS))
        tokens_per_day = recorded_tokens * (DAY_S / last_round_s) * (later_gpus / simulated_gpus)
        return round((1 - DECAY_SHARE) * planned_tokens / tokens_per_day, 2)


def with_rough_bars(plain: Document, conduct: Conduct, night_sessions: Sequence[Session]) -> Document:
    """Add the figures of a rough run to a result, and replace its targets by those of a rough run."""
    end_s = plain.setup.days * DAY_S
    broken = conduct.broken.values()
    never_named = sum(case.named_s is None for case in broken)
    outage_arrivals = [session for session in night_sessions if _is_in_outage(session.from_s, plain.setup)]
    figures = replace(
        plain,
        honest_named=len(conduct.honest_named),
        broken_named_s=max((_unnamed_s(case, end_s) for case in broken), default=None),
        broken_unnamed=never_named,
        unearned_credit_share=_share(conduct.unearned_credit, conduct.credit),
        checked_credit_share=_share(conduct.checked_credit, conduct.credit),
        audit_share=_share(conduct.spot_check_tokens, conduct.credit),
        outage_arrival_s=_longest_wait_s(outage_arrivals, end_s),
        late_arrivals=sum(session.wait_s(end_s) > bars.MAX_ARRIVAL_WAIT_S for session in outage_arrivals),
        cases=(*broken, *conduct.honest_named.values()),
    )
    rough_bars = bars.judge_rough_run(
        figures,
        outage_arrivals=outage_arrivals,
        has_broken_pcs=bool(broken),
        are_all_named=len(broken) - never_named == conduct.faulty_pcs,
    )
    return replace(figures, bars=rough_bars)


def _is_in_outage(at_s: float, setup: Setup) -> bool:
    return any(from_s <= at_s < to_s for from_s, to_s in outages(setup))


def _unnamed_s(case: Case, end_s: float) -> int:
    """Return the time from a PC's first broken update until it was named, or until the end if it never was."""
    assert case.broken_s is not None
    until_s = end_s if case.named_s is None else case.named_s
    return round(until_s - case.broken_s)


def _longest_wait_s(sessions: Sequence[Session], end_s: float) -> float | None:
    return max((session.wait_s(end_s) for session in sessions), default=None)


def swarm_size(sessions: Sequence[Session], speeds: Sequence[float], end_s: float) -> SwarmSize:
    """Measure how many PCs were on at once. `speeds` has one entry for each host."""
    return SwarmSize(pcs=_level(sessions, [1.0] * len(speeds), end_s), gpus=_level(sessions, speeds, end_s))


def _level(sessions: Sequence[Session], weights: Sequence[float], end_s: float) -> Level:
    """Return the mean and the peak of the total weight of the hosts that were on."""
    weighted_s = 0.0
    changes: list[tuple[float, float]] = []  # the time and the size of each change of the total
    for session in sessions:
        weight = weights[session.host]
        to_s = session.last_on_s(end_s)
        weighted_s += (to_s - session.from_s) * weight
        changes += [(session.from_s, weight), (to_s, -weight)]
    totals = accumulate((change for _, change in sorted(changes)), initial=0.0)
    return Level(mean=round(weighted_s / end_s, 1), peak=round(max(totals), 1))


def longest_streak(are_full: Sequence[bool], on_time: Sequence[bool]) -> int:
    """Return the longest streak of rounds that count every PC and follow each other on time.

    `are_full` has an entry for every round, and `on_time` for every round but the first.
    """
    longest = 0
    streak = 0
    for is_full, is_on_time in zip(are_full, (False, *on_time), strict=False):
        if not is_full:
            streak = 0
        elif is_on_time:
            streak += 1
        else:
            streak = 1
        longest = max(longest, streak)
    return longest


def _samples(rounds: Sequence[Round]) -> list[Sample]:
    """Reduce the rounds to a few hundred points, each with the worst figures of the rounds that it covers."""
    pauses_s = [0.0, *(later.at_s - earlier.at_s for earlier, later in pairwise(rounds))]
    rounds_per_sample = 1 + len(rounds) // _MAX_SAMPLES
    samples: list[Sample] = []
    for first in range(0, len(rounds), rounds_per_sample):
        window = slice(first, first + rounds_per_sample)
        sample = Sample(
            at_s=round(rounds[window][-1].at_s),
            counted=min(record.counted for record in rounds[window]),
            pause_s=round(max(pauses_s[window])),
        )
        samples.append(sample)
    return samples


def _share(part: float, whole: float) -> float | None:
    """Return the rounded ratio, or None if there is not even one second, token or round to take a share of."""
    return round(part / whole, 4) if whole >= 1 else None
