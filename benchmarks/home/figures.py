"""Computes the result of a simulation from its log, and compares the figures with their targets, called *bars*.

A *session* is one period in which a machine is on, and a PC is *counted* once a committed round includes its update.
*Steady* PCs are on around the clock, and *night* PCs only at night. A *rough* run adds unequal links and broken PCs to
a *plain* one, and has other bars. `day.py` has the timetables of both.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from operator import ge, le
from statistics import median

import msgspec

from benchmarks import harness
from benchmarks.home.conduct import Case, Conduct
from benchmarks.home.day import DAY_S, HOUR_S, MINUTE_S, Setup, average_swarm, expected_swarm, outages
from benchmarks.home.links import DHT
from benchmarks.home.log import Round, Session
from benchmarks.home.machine import Machine, World
from benchmarks.home.usage import GROWTH, WRITTEN, TypicalCosts
from peers.founding.useful_size import UsefulSize, predict_useful_size
from swarm.charter.manifest import DECAY_SHARE, Charter
from swarm.storage.tokens import count_tokens

# The bars of a plain run.
_MIN_COMPUTE_SHARE = 0.95
_MIN_COUNTED_SHARE = 0.90
_MAX_NEWCOMER_WAIT_S = 30 * MINUTE_S
_MAX_RETURN_WAIT_S = HOUR_S
_MAX_PAUSE_ROUNDS = 3
_MIN_FULL_ROUNDS = 10
_MAX_LEADER_BYTES = 20_000_000
# These three are per day, and only whole days are judged, because downloads and final saves dominate a shorter time.
_MAX_GROWTH_BYTES = 100e6
_MAX_OWNER_GROWTH_BYTES = 400e6
_MAX_WRITTEN_BYTES = 100e9

# The bars of a rough run.
_MAX_ROUGH_PAUSE_S = 15 * MINUTE_S
_MAX_UNNAMED_S = 2 * HOUR_S
_MAX_UNEARNED_SHARE = 0.02
_MAX_ARRIVAL_WAIT_S = 90 * MINUTE_S
_BARS_KEPT_WHEN_ROUGH = ("forks", "counted_share", "errors", "decay_day")
"""The other bars of a plain run assume equal links."""

_USUAL_ROUND_S = 300.0
"""Limits that count rounds allow at least this much time for each."""
_OPEN_ROUNDS = 2
"""How many rounds of work may still be unrecorded when the simulation ends."""
_ON_TIME_FACTOR = 1.1
"""A round is on time if its roster follows the previous one within this multiple of `round_seconds`."""
_MAX_SAMPLES = 300
_DECAY_DAYS_WITHOUT_DOWNLOADS = 0.1
"""The decay is judged after a day, or after this time if no PC has to download. It includes the server's outage."""
_MAX_HABIT_DAYS = 90
"""The PCs' timetables are drawn for at most this many days, to estimate their average number in the long run."""


class Level(msgspec.Struct, frozen=True):
    """The mean and the peak of a figure over the simulated time."""

    mean: float
    peak: float


class SwarmSize(msgspec.Struct, frozen=True):
    """The PCs that were on at the same time: their number, and their speed in gaming GPUs."""

    pcs: Level
    gpus: Level


def swarm_size(sessions: Sequence[Session], speeds: Sequence[float], end_s: float) -> SwarmSize:
    """Measure how many PCs were on at once. `speeds` has one entry for each host."""
    return SwarmSize(_level(sessions, [1.0] * len(speeds), end_s), _level(sessions, speeds, end_s))


def _level(sessions: Sequence[Session], weights: Sequence[float], end_s: float) -> Level:
    """Return the mean and the peak of the total weight of the hosts that were on."""
    weighted_s = 0.0
    changes: list[tuple[float, float]] = []
    for session in sessions:
        weight = weights[session.host]
        to_s = session.to_s or end_s
        weighted_s += (to_s - session.from_s) * weight
        changes += [(session.from_s, weight), (to_s, -weight)]
    totals = accumulate((change for _, change in sorted(changes)), initial=0.0)
    return Level(mean=round(weighted_s / end_s, 1), peak=round(max(totals), 1))


class Bar(msgspec.Struct, frozen=True):
    """The target for one figure. `met` is None if the simulation was too short to tell."""

    name: str
    limit: float
    met: bool | None


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """One point of the plot: a round with updates, or the worst figures of several consecutive rounds."""

    at_s: int
    counted: int
    pause_s: int


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a simulation. A figure is None if the simulation had no such case."""

    machine: harness.Machine
    cpu_s: float
    setup: Setup
    parameters: int
    round_seconds: float
    quorum: str
    rounds: int
    forks: int
    """The number of records, on any disk, that have the same predecessor as another one."""
    compute_share: float | None
    """The share of time that PCs spent in inner steps, from their first roster until they were switched off."""
    counted_share: float | None
    """The share of honest PCs' tokens that reached a record, without the round that is still open at the end."""
    newcomer_s: float | None
    """The longest time from switching on to a counted update. `return_s` is the same for night PCs."""
    return_s: float | None
    never_counted: int
    longest_pause_s: float
    """The longest time between two rounds with updates. `outage_pause_s` is the same while the server is down."""
    outage_pause_s: float | None
    largest_owner_share: float | None
    """The largest owner's share of the chunks, as the median of rounds with at least three dialable peers."""
    peak_owner_share: float | None
    leader_bytes_per_round: int
    """The most bytes that a leader sent in a round with the most PCs, not counting model chunks and relayed frames."""
    busiest_bytes_per_round: int = 0
    """The same for any machine and any round, including the records that it serves to newcomers."""
    full_rounds: int = 0
    """The largest number of consecutive rounds that are on time and count every PC."""
    on_time_share: float | None = None
    """The share of rounds that follow the previous one within 1.1 times `round_seconds`."""
    disk_bytes_per_day: int
    """The growth of records, ledger and receipts at the busiest PC."""
    owner_disk_bytes_per_day: int | None = None
    other_disk_bytes_per_day: int | None = None
    written_bytes_per_day: int
    """All writes of the busiest PC, including results, checkpoints, residuals, downloads and optimizer state."""
    usual: TypicalCosts | None = None
    """A PC's daily costs under the most frequent mix of peers."""
    sent_bytes_per_day: int
    server_bytes_per_day: int
    dht_bytes_per_day: int
    on: SwarmSize | None = None
    """How many PCs were on at the same time."""
    enough: UsefulSize | None = None
    """The predicted limits of the swarm's useful size."""
    planned_days: float | None = None
    planned_tokens: int | None = None
    decay_day: float | None = None
    """The day on which the learning rate would begin to decay, extrapolated from the simulated pace."""
    honest_named: int | None = None
    """The number of healthy PCs that were named: some peer objected to their updates or means, or suggested a ban."""
    broken_named_s: float | None = None
    """The longest time from a PC's first broken update until it is named, or until the end."""
    broken_unnamed: int | None = None
    unearned_credit_share: float | None = None
    """The public page's credit that went to PCs after they broke."""
    checked_credit_share: float | None = None
    audit_share: float | None = None
    """The cost of spot checks, relative to the tokens for which the public page gave credit."""
    outage_arrival_s: float | None = None
    """The longest wait for a counted update among night PCs that arrived while a server was down."""
    late_arrivals: int | None = None
    cases: tuple[Case, ...] = ()
    errors: list[str]
    bars: list[Bar]
    """The targets and their verdicts. The command's exit code does not depend on them."""
    samples: list[Sample]


def compute_result(
    charter: Charter, setup: Setup, world: World, machines: Sequence[Machine], computer: harness.Machine, cpu_s: float
) -> Document:
    """Compute all figures and bars of a finished simulation. `computer` is the real machine that ran it."""
    log = world.log
    end_s = setup.days * DAY_S
    round_s = max(_USUAL_ROUND_S, charter.training.round_seconds)
    rounds = log.rounds()
    server = machines[0]
    pcs = machines[setup.servers :]

    hosts = [machine.link.host for machine in machines]
    sessions = [session for session in log.sessions if session.is_pc]
    honest_sessions = [session for session in sessions if not hosts[session.host].fault]
    night_sessions = [session for session in honest_sessions if hosts[session.host].kind == "night"]
    steady_sessions = [session for session in honest_sessions if hosts[session.host].kind == "steady"]

    # How much of the PCs' time and work was useful.
    participating_s = sum((session.to_s or end_s) - session.joined_s for session in sessions if session.joined_s)
    compute_share = _share(sum(session.computing_s for session in sessions), participating_s)
    trained_tokens = sum(session.tokens - _open_tokens(session, log.head, round_s) for session in honest_sessions)
    counted_share = _share(sum(record.tokens for record in rounds), trained_tokens)

    # How steadily the rounds followed each other.
    commit_times_s = [record.at_s for record in rounds] or [0.0]
    pauses = list(pairwise([*commit_times_s, end_s]))
    outage_pause_s = _longest_outage_pause_s(pauses, setup)
    max_gap_s = _ON_TIME_FACTOR * charter.training.round_seconds
    on_time = [later.roster_s - earlier.roster_s <= max_gap_s for earlier, later in pairwise(rounds)]
    full_rounds = longest_streak([record.counted == setup.peers for record in rounds], on_time)

    # How evenly the load was spread.
    owner_shares = [record.owner_share for record in rounds if record.dialable >= 3]
    max_counted = max((record.counted for record in rounds), default=0)
    fullest_rounds = [record for record in rounds[1:] if record.counted == max_counted]
    leader_bytes = round(max((record.leader_bytes for record in fullest_rounds), default=0))

    def per_day(size_bytes: float) -> int:
        return round(size_bytes / setup.days)

    def max_per_day(figure: int, of_owners: bool | None = None) -> int | None:
        size_bytes = world.usage.maximum(figure, of_owners=of_owners)
        return None if size_bytes is None else per_day(size_bytes)

    owner_growth_bytes = max_per_day(GROWTH, of_owners=True)
    other_growth_bytes = max_per_day(GROWTH, of_owners=False)
    written_bytes = max_per_day(WRITTEN) or 0
    planned_days = (charter.run.expires - charter.run.created) / DAY_S
    decay_day = _decay_day(charter, setup, rounds, machines, planned_days)

    is_whole_day = setup.days >= 1
    bars = [
        _bar("forks", log.forks, le, 0),
        _bar("compute_share", compute_share, ge, _MIN_COMPUTE_SHARE),
        _bar("counted_share", counted_share, ge, _MIN_COUNTED_SHARE),
        Bar("newcomer_s", _MAX_NEWCOMER_WAIT_S, are_counted_within(steady_sessions, _MAX_NEWCOMER_WAIT_S, end_s)),
        Bar("return_s", _MAX_RETURN_WAIT_S, are_counted_within(night_sessions, _MAX_RETURN_WAIT_S, end_s)),
        _bar("outage_pause_s", outage_pause_s, le, _MAX_PAUSE_ROUNDS * round_s),
        _bar("errors", len(log.errors), le, 0),
        _bar("leader_bytes_per_round", leader_bytes or None, le, _MAX_LEADER_BYTES),
        _bar("other_disk_bytes_per_day", other_growth_bytes if is_whole_day else None, le, _MAX_GROWTH_BYTES),
        _bar("owner_disk_bytes_per_day", owner_growth_bytes if is_whole_day else None, le, _MAX_OWNER_GROWTH_BYTES),
        _bar("written_bytes_per_day", written_bytes if is_whole_day else None, le, _MAX_WRITTEN_BYTES),
        judge_decay(decay_day, planned_days, setup),
    ]
    if setup.starts_with_state:
        had_enough_time = end_s / round_s >= _MIN_FULL_ROUNDS + _OPEN_ROUNDS
        can_judge = full_rounds >= _MIN_FULL_ROUNDS or had_enough_time
        bars.append(_bar("full_rounds", full_rounds if can_judge else None, ge, _MIN_FULL_ROUNDS))

    plain = Document(
        machine=computer,
        cpu_s=round(cpu_s, 1),
        setup=setup,
        parameters=charter.model.parameters,
        round_seconds=charter.training.round_seconds,
        quorum=charter.quorum.kind,
        rounds=len(rounds),
        forks=log.forks,
        compute_share=compute_share,
        counted_share=counted_share,
        newcomer_s=_longest_wait_s(steady_sessions, end_s),
        return_s=_longest_wait_s(night_sessions, end_s),
        never_counted=sum(session.counted_s is None for session in sessions),
        longest_pause_s=round(max(to_s - from_s for from_s, to_s in pauses)),
        outage_pause_s=None if outage_pause_s is None else round(outage_pause_s),
        largest_owner_share=median(owner_shares) if owner_shares else None,
        peak_owner_share=max(owner_shares, default=None),
        leader_bytes_per_round=leader_bytes,
        busiest_bytes_per_round=round(max((record.busiest_bytes for record in rounds[1:]), default=0)),
        full_rounds=full_rounds,
        on_time_share=_share(sum(on_time), len(on_time)) if charter.training.round_seconds else None,
        disk_bytes_per_day=max_per_day(GROWTH) or 0,
        owner_disk_bytes_per_day=owner_growth_bytes,
        other_disk_bytes_per_day=other_growth_bytes,
        written_bytes_per_day=written_bytes,
        usual=world.usage.usual(charter),
        sent_bytes_per_day=per_day(max(sum(pc.link.sent_bytes.values()) for pc in pcs)),
        server_bytes_per_day=per_day(sum(server.link.sent_bytes.values())),
        dht_bytes_per_day=per_day(max(pc.link.sent_bytes[DHT] for pc in pcs)),
        on=swarm_size(sessions, [host.speed for host in hosts], end_s),
        enough=predict_useful_size(charter) if charter.training.round_seconds else None,
        planned_days=planned_days,
        planned_tokens=charter.lr_decay.tokens or None,
        decay_day=decay_day,
        errors=log.errors,
        bars=bars,
        samples=_samples(rounds),
    )
    if world.conduct is None:
        return plain
    return with_rough_bars(plain, world.conduct, night_sessions)


def _longest_outage_pause_s(pauses: Sequence[tuple[float, float]], setup: Setup) -> float | None:
    """Return the longest pause that overlaps an outage of the server, among outages that ended in time."""
    end_s = setup.days * DAY_S
    durations_s: list[float] = []
    for outage_from_s, outage_to_s in outages(setup):
        if outage_to_s <= end_s:
            durations_s += [to_s - from_s for from_s, to_s in pauses if from_s < outage_to_s and to_s > outage_from_s]
    return max(durations_s, default=None)


def with_rough_bars(plain: Document, conduct: Conduct, night_sessions: Sequence[Session]) -> Document:
    """Add the figures and bars of a rough run to a result.

    A broken PC that was never named, or a PC that was never counted, has waited until the end, and meets no bar.
    """
    end_s = plain.setup.days * DAY_S
    broken = conduct.broken.values()
    unnamed_times_s = [round((case.named_s or end_s) - (case.broken_s or 0)) for case in broken]
    longest_unnamed_s = max(unnamed_times_s, default=None)
    never_named = sum(case.named_s is None for case in broken)
    are_all_named = len(broken) - never_named == conduct.faulty_pcs
    can_judge_naming = are_all_named or (longest_unnamed_s or 0) > _MAX_UNNAMED_S
    unearned_share = _share(conduct.unearned_credit, conduct.credit)

    outage_arrivals = [
        session
        for session in night_sessions
        if any(from_s <= session.from_s < to_s for from_s, to_s in outages(plain.setup))
    ]
    late_arrivals = sum(
        are_counted_within([session], _MAX_ARRIVAL_WAIT_S, end_s) is False for session in outage_arrivals
    )
    return msgspec.structs.replace(
        plain,
        honest_named=len(conduct.honest_named),
        broken_named_s=longest_unnamed_s,
        broken_unnamed=never_named,
        unearned_credit_share=unearned_share,
        checked_credit_share=_share(conduct.checked_credit, conduct.credit),
        audit_share=_share(conduct.spot_check_tokens, conduct.credit),
        outage_arrival_s=_longest_wait_s(outage_arrivals, end_s),
        late_arrivals=late_arrivals,
        cases=(*broken, *conduct.honest_named.values()),
        bars=[
            *(bar for bar in plain.bars if bar.name in _BARS_KEPT_WHEN_ROUGH),
            _bar("longest_pause_s", plain.longest_pause_s, le, _MAX_ROUGH_PAUSE_S),
            _bar("honest_named", len(conduct.honest_named), le, 0),
            _bar("broken_named_s", longest_unnamed_s if can_judge_naming else None, le, _MAX_UNNAMED_S),
            _bar("unearned_credit_share", unearned_share if broken else None, le, _MAX_UNEARNED_SHARE),
            Bar(
                "outage_arrival_s", _MAX_ARRIVAL_WAIT_S, are_counted_within(outage_arrivals, _MAX_ARRIVAL_WAIT_S, end_s)
            ),
        ],
    )


def _bar(name: str, figure: float | None, meets: Callable[[float, float], bool], limit: float) -> Bar:
    return Bar(name, limit, None if figure is None else meets(figure, limit))


def _decay_day(
    charter: Charter, setup: Setup, rounds: Sequence[Round], machines: Sequence[Machine], planned_days: float
) -> float | None:
    """Extrapolate the day on which the learning rate begins to decay, from the tokens per GPU in the simulation."""
    recorded_tokens = sum(count_tokens(charter, record.claims) for record in rounds)
    if not (charter.lr_decay.tokens and recorded_tokens):
        return None
    end_s = rounds[-1].roster_s
    _, simulated_gpus = average_swarm((machine.link.host for machine in machines), end_s)
    # The first day has a short night, so later days have more GPUs on average.
    _, later_gpus = expected_swarm(setup, min(planned_days, _MAX_HABIT_DAYS))
    tokens_per_day = recorded_tokens * (DAY_S / end_s) * (later_gpus / simulated_gpus)
    return round((1 - DECAY_SHARE) * charter.lr_decay.tokens / tokens_per_day, 2)


def judge_decay(decay_day: float | None, planned_days: float, setup: Setup) -> Bar:
    """Judge whether the learning rate's decay begins in the last fifth of the planned days."""
    first_day = round((1 - DECAY_SHARE) * planned_days, 2)
    min_days = _DECAY_DAYS_WITHOUT_DOWNLOADS if setup.starts_with_state else 1
    if decay_day is None or setup.days < min_days:
        return Bar("decay_day", first_day, None)
    return Bar("decay_day", first_day, first_day <= decay_day < planned_days)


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


def are_counted_within(sessions: Sequence[Session], limit_s: float, end_s: float) -> bool | None:
    """Return whether every PC was counted within the limit, or None if it is too early to tell."""
    longest_s = _longest_wait_s(sessions, end_s)
    if longest_s is not None and longest_s > limit_s:
        return False
    if sessions and all(session.counted_s for session in sessions):
        return True
    return None


def _longest_wait_s(sessions: Sequence[Session], end_s: float) -> float | None:
    """Return the longest wait for a first counted update. A PC that was never counted waited as long as it was on."""
    waits_s = [round((session.counted_s or session.to_s or end_s) - session.from_s) for session in sessions]
    return max(waits_s, default=None)


def _open_tokens(session: Session, head: int, round_s: float) -> float:
    """Return a PC's tokens that no round could have counted yet when the simulation ended.

    They are limited to `_OPEN_ROUNDS` rounds of work, so that the tokens of a stuck trainer still count as lost.
    """
    if session.to_s is not None:
        return 0.0
    pending_tokens = session.open_tokens
    last_round, last_tokens = session.handed_over
    if last_round > head:
        pending_tokens += last_tokens
    return min(pending_tokens, _OPEN_ROUNDS * round_s * session.tokens_per_s)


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
    return round(part / whole, 4) if whole >= 1 else None
