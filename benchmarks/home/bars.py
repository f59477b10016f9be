"""The targets of `tapestry bench home`, called *bars*, and the verdicts on whether a simulation has met them.

Each bar is named after the figure that it limits (`figures.py`). It is not judged if the simulation was too short to
tell. A *rough* run, which adds unequal links and broken PCs to a *plain* one, has bars of its own.

A *session* is one period in which a PC is on. The PC is *counted* once a committed round includes its update.
"""

from collections.abc import Sequence

from benchmarks.home.day import DAY_S, HOUR_S, MINUTE_S, Setup
from benchmarks.home.figures import Bar, Document
from benchmarks.home.log import OPEN_ROUNDS, Session
from swarm.charter.manifest import DECAY_SHARE

# The bars of a plain run.
_MIN_COMPUTE_SHARE = 0.95
_MIN_COUNTED_SHARE = 0.90
_MAX_NEWCOMER_WAIT_S = 30 * MINUTE_S
_MAX_RETURN_WAIT_S = HOUR_S
_MAX_PAUSE_ROUNDS = 3
_MIN_FULL_ROUNDS = 10
_MAX_LEADER_BYTES = 20_000_000
_MAX_DAILY_GROWTH_BYTES = 100e6
_MAX_OWNER_DAILY_GROWTH_BYTES = 400e6
_MAX_DAILY_WRITTEN_BYTES = 100e9
_MAX_NON_VOTER_DAILY_WRITTEN_BYTES = 15e9

# The bars of a rough run.
_MAX_ROUGH_PAUSE_S = 15 * MINUTE_S
_MAX_UNNAMED_S = 2 * HOUR_S
_MAX_UNEARNED_SHARE = 0.02
MAX_ARRIVAL_WAIT_S = 90 * MINUTE_S
_BARS_KEPT_WHEN_ROUGH = ("forks", "counted_share", "errors", "decay_day")
"""The other bars of a plain run assume equal links."""

_MIN_ROUND_S = 300.0


def allowed_round_s(round_seconds: float) -> float:
    """Return the time that a limit in rounds allows for each: `round_seconds`, but at least five minutes."""
    return max(_MIN_ROUND_S, round_seconds)


def judge_plain_run(
    figures: Document,
    *,
    steady_sessions: Sequence[Session],
    night_sessions: Sequence[Session],
    outage_pause_s: float | None,
) -> list[Bar]:
    """Return the bars of a plain run. The sessions are those of healthy PCs, and `outage_pause_s` is not rounded."""
    assert figures.planned_days is not None
    end_s = figures.setup.days * DAY_S
    leader_bytes = figures.leader_bytes_per_round or None  # 0 means that no round was measured
    bars = [
        _at_most("forks", figures.forks, 0),
        _at_least("compute_share", figures.compute_share, _MIN_COMPUTE_SHARE),
        _at_least("counted_share", figures.counted_share, _MIN_COUNTED_SHARE),
        _judge_waits("newcomer_s", steady_sessions, _MAX_NEWCOMER_WAIT_S, end_s),
        _judge_waits("return_s", night_sessions, _MAX_RETURN_WAIT_S, end_s),
        _at_most("outage_pause_s", outage_pause_s, _MAX_PAUSE_ROUNDS * allowed_round_s(figures.round_seconds)),
        _at_most("errors", len(figures.errors), 0),
        _at_most("leader_bytes_per_round", leader_bytes, _MAX_LEADER_BYTES),
        *_judge_disk_costs(figures),
        judge_decay(figures.decay_day, figures.planned_days, figures.setup),
    ]
    if figures.setup.starts_with_state:  # only then are all PCs on from the start
        bars.append(_judge_full_rounds(figures))
    return bars


def _judge_disk_costs(figures: Document) -> list[Bar]:
    bars = [
        _at_most("other_disk_bytes_per_day", figures.other_disk_bytes_per_day, _MAX_DAILY_GROWTH_BYTES),
        _at_most("owner_disk_bytes_per_day", figures.owner_disk_bytes_per_day, _MAX_OWNER_DAILY_GROWTH_BYTES),
        _at_most("written_bytes_per_day", figures.written_bytes_per_day, _MAX_DAILY_WRITTEN_BYTES),
        _at_most(
            "non_voter_written_bytes_per_day",
            figures.non_voter_written_bytes_per_day,
            _MAX_NON_VOTER_DAILY_WRITTEN_BYTES,
        ),
    ]
    if figures.setup.days < 1:  # downloads and final saves dominate a shorter time
        return [Bar(bar.name, bar.limit, met=None) for bar in bars]
    return bars


def _judge_full_rounds(figures: Document) -> Bar:
    """Judge the streak of full rounds. A short one is a miss only if there was time for a longer one."""
    possible_rounds = figures.setup.days * DAY_S / allowed_round_s(figures.round_seconds)
    if figures.full_rounds < _MIN_FULL_ROUNDS and possible_rounds < _MIN_FULL_ROUNDS + OPEN_ROUNDS:
        return Bar("full_rounds", _MIN_FULL_ROUNDS, met=None)
    return _at_least("full_rounds", figures.full_rounds, _MIN_FULL_ROUNDS)


def judge_decay(decay_day: float | None, planned_days: float, setup: Setup) -> Bar:
    """Judge whether the learning rate's decay would begin in the last fifth of the planned days."""
    first_day = round((1 - DECAY_SHARE) * planned_days, 2)
    # The extrapolation needs a day. If no PC has to download the state, a tenth will do, which includes an outage.
    min_days = 0.1 if setup.starts_with_state else 1
    if decay_day is None or setup.days < min_days:
        return Bar("decay_day", first_day, met=None)
    return Bar("decay_day", first_day, met=first_day <= decay_day < planned_days)


def judge_rough_run(
    figures: Document, *, outage_arrivals: Sequence[Session], has_broken_pcs: bool, are_all_named: bool
) -> list[Bar]:
    """Return the bars of a rough run, from figures that have those of a plain run.

    Args:
        outage_arrivals: The sessions of night PCs that began while a server was down.
        has_broken_pcs: Whether any PC has made a broken update.
        are_all_named: Whether every PC that was meant to break has done so, and some peer has objected to its work.
    """
    # Until all are named, the bar can be missed, but not met.
    unnamed_s = figures.broken_named_s
    if not are_all_named and unnamed_s is not None and unnamed_s <= _MAX_UNNAMED_S:
        unnamed_s = None
    unearned_share = figures.unearned_credit_share if has_broken_pcs else None
    return [
        *(bar for bar in figures.bars if bar.name in _BARS_KEPT_WHEN_ROUGH),
        _at_most("longest_pause_s", figures.longest_pause_s, _MAX_ROUGH_PAUSE_S),
        _at_most("honest_named", figures.honest_named, 0),
        _at_most("broken_named_s", unnamed_s, _MAX_UNNAMED_S),
        _at_most("unearned_credit_share", unearned_share, _MAX_UNEARNED_SHARE),
        _judge_waits("outage_arrival_s", outage_arrivals, MAX_ARRIVAL_WAIT_S, figures.setup.days * DAY_S),
    ]


def are_counted_within(sessions: Sequence[Session], limit_s: float, end_s: float) -> bool | None:
    """Return whether every PC was counted within the limit, or None if the simulation ended too early to tell."""
    if any(session.wait_s(end_s) > limit_s for session in sessions):
        return False
    if sessions and all(session.counted_s is not None for session in sessions):
        return True
    return None


def _judge_waits(name: str, sessions: Sequence[Session], limit_s: float, end_s: float) -> Bar:
    return Bar(name, limit_s, met=are_counted_within(sessions, limit_s, end_s))


def _at_most(name: str, figure: float | None, limit: float) -> Bar:
    return Bar(name, limit, met=None if figure is None else figure <= limit)


def _at_least(name: str, figure: float | None, limit: float) -> Bar:
    return Bar(name, limit, met=None if figure is None else figure >= limit)
