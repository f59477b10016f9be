"""Makes the result of a simulation from its log, and judges it by the bars. Pure."""

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from operator import ge, le
from statistics import median

import msgspec

from benchmarks import harness as computers
from benchmarks.home.conduct import Case, Conduct
from benchmarks.home.day import DAY_S, HOUR_S, MINUTE_S, Setup, expected_swarm, mean_swarm, outages
from benchmarks.home.links import DHT
from benchmarks.home.log import Round, Session
from benchmarks.home.machine import Machine, World
from benchmarks.home.usage import GROWTH, WRITTEN, Usual
from peers.founding.useful_size import UsefulSize, predict_useful_size
from swarm.charter.manifest import DECAY_SHARE, Charter
from swarm.storage.tokens import count_tokens

_COMPUTE_SHARE, _COUNTED_SHARE = 0.95, 0.90
_NEWCOMER_S, _RETURN_S = 30 * MINUTE_S, HOUR_S
_PAUSE_ROUNDS, _USUAL_ROUND_S = 3, 300.0
"""Rounds go on if no pause is longer than three rounds. Shorter rounds than the usual one get as much time."""
_OPEN_ROUNDS = 2
_FULL_ROUNDS, _LEADER_BYTES = 10, 20_000_000
_LATE = 1.1
"""A round keeps its clock if its roster follows the last one within so many times `round_seconds`."""
_GROWTH_BYTES, _OWNER_GROWTH_BYTES, _WRITTEN_BYTES = 100e6, 400e6, 100e9
"""A day. Only whole days are judged: downloads and the last saves weigh too much in a shorter time."""
_SAMPLES = 300
_DAYS_WITH_STATE = 0.1
"""The decay is judged after a day, or after so long if no PC has to download. That includes the server's outage."""
_MAX_HABIT_DAYS = 90
_ROUGH_PAUSE_S, _NAMED_S, _UNEARNED_SHARE, _ARRIVAL_S = 15 * MINUTE_S, 2 * HOUR_S, 0.02, 90 * MINUTE_S
_ALSO_ROUGH = ("forks", "counted_share", "errors", "decay_day")
"""The other bars of a plain run are for equal links."""


class Level(msgspec.Struct, frozen=True):
    """A figure over the simulated time."""

    mean: float
    peak: float


class SwarmSize(msgspec.Struct, frozen=True):
    """The PCs that were on at the same time: their number, and their speed in gaming GPUs."""

    pcs: Level
    gpus: Level


def swarm_size(sessions: Sequence[Session], speeds: Sequence[float], end_s: float) -> SwarmSize:
    """`speeds` has one entry for each host."""
    return SwarmSize(_level(sessions, [1.0] * len(speeds), end_s), _level(sessions, speeds, end_s))


def _level(sessions: Sequence[Session], weights: Sequence[float], end_s: float) -> Level:
    spans = [(one.from_s, one.to_s or end_s, weights[one.host]) for one in sessions]
    changes = sorted(change for from_s, to_s, weight in spans for change in ((from_s, weight), (to_s, -weight)))
    mean = sum((to_s - from_s) * weight for from_s, to_s, weight in spans) / end_s
    return Level(round(mean, 1), round(max(accumulate((weight for _, weight in changes), initial=0.0)), 1))


class Bar(msgspec.Struct, frozen=True):
    """`met` is None if the simulation was too short to tell."""

    name: str
    limit: float
    met: bool | None


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """A round with updates, or the worst figures of several in a row."""

    at_s: int
    counted: int
    pause_s: int


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The result. None means that the simulation had no such case."""

    machine: computers.Machine
    cpu_s: float
    setup: Setup
    parameters: int
    round_seconds: float
    quorum: str
    rounds: int
    forks: int
    """Records on any disk that follow the same record as another one."""
    compute_share: float | None
    """Time in inner steps, from a PC's first seat until it goes off."""
    counted_share: float | None
    """Tokens on record over all tokens that honest PCs trained, without the round that is open at the end."""
    newcomer_s: float | None
    """The longest time from switching on to a counted update; `return_s` is the same for night PCs."""
    return_s: float | None
    never_counted: int
    longest_pause_s: float
    """Between two rounds with updates; `outage_pause_s` is the same while the server is down."""
    outage_pause_s: float | None
    largest_owner_share: float | None
    """Median share of the chunks, over rounds with three dialable seats or more; `peak_owner_share` is the maximum."""
    peak_owner_share: float | None
    leader_bytes_per_round: int
    """All but model chunks and relayed frames, in the worst of the fullest rounds after the first."""
    busiest_bytes_per_round: int = 0
    """The same for any machine and round, including the records that it gives to newcomers."""
    full_rounds: int = 0
    """The most consecutive rounds that are on time and count every PC."""
    on_time_share: float | None = None
    """Rounds that follow the previous one within 1.1 times `round_seconds`."""
    disk_bytes_per_day: int
    """Growth of records, ledger and receipts at the busiest PC."""
    owner_disk_bytes_per_day: int | None = None
    other_disk_bytes_per_day: int | None = None
    written_bytes_per_day: int
    """Also counts results, checkpoints, residuals, downloads and the inner optimizer's state."""
    usual: Usual | None = None
    sent_bytes_per_day: int
    server_bytes_per_day: int
    dht_bytes_per_day: int
    on: SwarmSize | None = None
    enough: UsefulSize | None = None
    planned_days: float | None = None
    planned_tokens: int | None = None
    decay_day: float | None = None
    honest_named: int | None = None
    """Healthy PCs that were named: some peer objected to their updates or means, or suggested a ban."""
    broken_named_s: float | None = None
    """The longest time from a PC's first broken update until it is named, or until the end."""
    broken_unnamed: int | None = None
    unearned_credit_share: float | None = None
    """The public page's credit that went to PCs after they broke."""
    checked_credit_share: float | None = None
    audit_share: float | None = None
    outage_arrival_s: float | None = None
    """The longest wait for a counted update among night PCs that arrived while a server was down."""
    late_arrivals: int | None = None
    cases: tuple[Case, ...] = ()
    errors: list[str]
    bars: list[Bar]
    """The exit code does not depend on them."""
    samples: list[Sample]


def document(
    charter: Charter, setup: Setup, world: World, machines: Sequence[Machine], computer: computers.Machine, cpu_s: float
) -> Document:
    log, usage = world.log, world.usage
    end_s, rounds, server, pcs = setup.days * DAY_S, log.rounds(), machines[0], machines[setup.servers :]
    round_s = max(_USUAL_ROUND_S, charter.training.round_seconds)
    sessions = [session for session in log.sessions if session.is_pc]
    honest = [session for session in sessions if not machines[session.host].link.host.fault]
    nightly = [session for session in honest if machines[session.host].link.host.kind == "night"]
    single = [session for session in honest if machines[session.host].link.host.kind == "steady"]
    seated_s = sum((session.to_s or end_s) - session.seated_s for session in sessions if session.seated_s)
    compute_share = _share(sum(session.computing_s for session in sessions), seated_s)
    tokens = sum(session.tokens - _open_tokens(session, log.head, round_s) for session in honest)
    counted_share = _share(sum(one.tokens for one in rounds), tokens)
    pauses = list(pairwise([*([one.at_s for one in rounds] or [0.0]), end_s]))
    without = [b - a for a, b in pauses for from_s, to_s in outages(setup) if a < to_s <= end_s and b > from_s]
    owned = [one.owner_share for one in rounds if one.dialable >= 3]
    fullest = max((one.counted for one in rounds), default=0)
    leader_bytes = round(max((one.leader_bytes for one in rounds[1:] if one.counted == fullest), default=0))
    on_time = [b.roster_s - a.roster_s <= _LATE * charter.training.round_seconds for a, b in pairwise(rounds)]
    full_rounds = longest_row([one.counted == setup.peers for one in rounds], on_time)

    def daily(size_bytes: float) -> int:
        return round(size_bytes / setup.days)

    def most(figure: int, of_owners: bool | None = None) -> int | None:
        return None if (size_bytes := usage.most(figure, of_owners=of_owners)) is None else daily(size_bytes)

    of_owner, of_other, written_bytes = most(GROWTH, True), most(GROWTH, False), most(WRITTEN) or 0
    planned_days = (charter.run.expires - charter.run.created) / DAY_S
    decay_day = _decay_day(charter, setup, rounds, machines, planned_days)
    is_a_day = setup.days >= 1
    bars = [
        _bar("forks", log.forks, le, 0),
        _bar("compute_share", compute_share, ge, _COMPUTE_SHARE),
        _bar("counted_share", counted_share, ge, _COUNTED_SHARE),
        Bar("newcomer_s", _NEWCOMER_S, all_count_within(single, _NEWCOMER_S, end_s)),
        Bar("return_s", _RETURN_S, all_count_within(nightly, _RETURN_S, end_s)),
        _bar("outage_pause_s", max(without, default=None), le, _PAUSE_ROUNDS * round_s),
        _bar("errors", len(log.errors), le, 0),
        _bar("leader_bytes_per_round", leader_bytes or None, le, _LEADER_BYTES),
        _bar("other_disk_bytes_per_day", of_other if is_a_day else None, le, _GROWTH_BYTES),
        _bar("owner_disk_bytes_per_day", of_owner if is_a_day else None, le, _OWNER_GROWTH_BYTES),
        _bar("written_bytes_per_day", written_bytes if is_a_day else None, le, _WRITTEN_BYTES),
        bar_of_the_decay(decay_day, planned_days, setup),
    ]
    if setup.holds_state:
        can_tell = full_rounds >= _FULL_ROUNDS or end_s / round_s >= _FULL_ROUNDS + _OPEN_ROUNDS
        bars.append(_bar("full_rounds", full_rounds if can_tell else None, ge, _FULL_ROUNDS))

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
        newcomer_s=_longest_wait_s(single, end_s),
        return_s=_longest_wait_s(nightly, end_s),
        never_counted=sum(session.counted_s is None for session in sessions),
        longest_pause_s=round(max(b - a for a, b in pauses)),
        outage_pause_s=round(max(without)) if without else None,
        largest_owner_share=median(owned) if owned else None,
        peak_owner_share=max(owned, default=None),
        leader_bytes_per_round=leader_bytes,
        busiest_bytes_per_round=round(max((one.busiest_bytes for one in rounds[1:]), default=0)),
        full_rounds=full_rounds,
        on_time_share=_share(sum(on_time), len(on_time)) if charter.training.round_seconds else None,
        disk_bytes_per_day=most(GROWTH) or 0,
        owner_disk_bytes_per_day=of_owner,
        other_disk_bytes_per_day=of_other,
        written_bytes_per_day=written_bytes,
        usual=usage.usual(charter),
        sent_bytes_per_day=daily(max(sum(pc.link.sent_bytes.values()) for pc in pcs)),
        server_bytes_per_day=daily(sum(server.link.sent_bytes.values())),
        dht_bytes_per_day=daily(max(pc.link.sent_bytes[DHT] for pc in pcs)),
        on=swarm_size(sessions, [machine.link.host.speed for machine in machines], end_s),
        enough=predict_useful_size(charter) if charter.training.round_seconds else None,
        planned_days=planned_days,
        planned_tokens=charter.lr_decay.tokens or None,
        decay_day=decay_day,
        errors=log.errors,
        bars=bars,
        samples=_samples(rounds),
    )
    return plain if world.conduct is None else with_rough_bars(plain, world.conduct, nightly)


def with_rough_bars(plain: Document, conduct: Conduct, nightly: Sequence[Session]) -> Document:
    """A PC that was never named, or never counted, adds its whole wait, and meets no bar."""
    end_s, broken = plain.setup.days * DAY_S, conduct.broken.values()
    named_s = max((round((case.named_s or end_s) - (case.broken_s or 0)) for case in broken), default=None)
    unnamed = sum(case.named_s is None for case in broken)
    can_tell = (named_s or 0) > _NAMED_S or len(broken) - unnamed == conduct.faulty_pcs
    unearned = _share(conduct.unearned_credit, conduct.credit)
    arrivals = [one for one in nightly if any(from_s <= one.from_s < to_s for from_s, to_s in outages(plain.setup))]
    return msgspec.structs.replace(
        plain,
        honest_named=len(conduct.honest_named),
        broken_named_s=named_s,
        broken_unnamed=unnamed,
        unearned_credit_share=unearned,
        checked_credit_share=_share(conduct.checked_credit, conduct.credit),
        audit_share=_share(conduct.spot_check_tokens, conduct.credit),
        outage_arrival_s=_longest_wait_s(arrivals, end_s),
        late_arrivals=sum(all_count_within([one], _ARRIVAL_S, end_s) is False for one in arrivals),
        cases=(*broken, *conduct.honest_named.values()),
        bars=[
            *(bar for bar in plain.bars if bar.name in _ALSO_ROUGH),
            _bar("longest_pause_s", plain.longest_pause_s, le, _ROUGH_PAUSE_S),
            _bar("honest_named", len(conduct.honest_named), le, 0),
            _bar("broken_named_s", named_s if can_tell else None, le, _NAMED_S),
            _bar("unearned_credit_share", unearned if broken else None, le, _UNEARNED_SHARE),
            Bar("outage_arrival_s", _ARRIVAL_S, all_count_within(arrivals, _ARRIVAL_S, end_s)),
        ],
    )


def _bar(name: str, figure: float | None, meets: Callable[[float, float], bool], limit: float) -> Bar:
    return Bar(name, limit, None if figure is None else meets(figure, limit))


def _decay_day(
    charter: Charter, setup: Setup, rounds: Sequence[Round], machines: Sequence[Machine], planned_days: float
) -> float | None:
    """When the rate begins to decay, if a GPU that is on keeps putting tokens on record at the simulated pace."""
    on_record = sum(count_tokens(charter, one.claims) for one in rounds)
    if not (charter.lr_decay.tokens and on_record):
        return None
    end_s = rounds[-1].roster_s
    _, gpus = mean_swarm((machine.link.host for machine in machines), end_s)
    _, later_gpus = expected_swarm(setup, min(planned_days, _MAX_HABIT_DAYS))  # the first day has a short night
    daily = on_record * (DAY_S / end_s) * (later_gpus / gpus)
    return round((1 - DECAY_SHARE) * charter.lr_decay.tokens / daily, 2)


def bar_of_the_decay(decay_day: float | None, planned_days: float, setup: Setup) -> Bar:
    """The decay must begin in the last fifth of the planned days."""
    first_day = round((1 - DECAY_SHARE) * planned_days, 2)
    is_short = setup.days < (_DAYS_WITH_STATE if setup.holds_state else 1)
    return Bar("decay_day", first_day, None if decay_day is None or is_short else first_day <= decay_day < planned_days)


def longest_row(are_full: Sequence[bool], on_time: Sequence[bool]) -> int:
    """The most full rounds in a row that keep the clock. `on_time` begins with the second round."""
    longest = row = 0
    for is_full, follows in zip(are_full, (False, *on_time), strict=False):
        row = (row + 1 if follows else 1) if is_full else 0
        longest = max(longest, row)
    return longest


def all_count_within(sessions: Sequence[Session], limit_s: float, end_s: float) -> bool | None:
    """Whether every PC was counted in time; None while one may still be."""
    longest_s = _longest_wait_s(sessions, end_s)
    if longest_s is not None and longest_s > limit_s:
        return False
    return True if sessions and all(session.counted_s for session in sessions) else None


def _longest_wait_s(sessions: Sequence[Session], end_s: float) -> float | None:
    """A PC that was never counted has waited for as long as it was on."""
    return max((round((one.counted_s or one.to_s or end_s) - one.from_s) for one in sessions), default=None)


def _open_tokens(session: Session, head: int, round_s: float) -> float:
    """Tokens whose round was still to come when the simulation ended. Those of a stuck trainer count as lost."""
    if session.to_s is not None:
        return 0.0
    round_number, handed_over = session.handed_over
    waiting = session.open_tokens + (handed_over if round_number > head else 0)
    return min(waiting, _OPEN_ROUNDS * round_s * session.tokens_per_s)


def _samples(rounds: Sequence[Round]) -> list[Sample]:
    pauses_s = [0.0, *(after.at_s - before.at_s for before, after in pairwise(rounds))]
    size = 1 + len(rounds) // _SAMPLES
    return [
        Sample(round(rounds[some][-1].at_s), min(one.counted for one in rounds[some]), round(max(pauses_s[some])))
        for some in (slice(first, first + size) for first in range(0, len(rounds), size))
    ]


def _share(part: float, whole: float) -> float | None:
    return round(part / whole, 4) if whole >= 1 else None
