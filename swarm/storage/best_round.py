"""Reads from a state folder which of its rounds has the best scores. Nothing is written, so its peer may be running.

The members' scoreboard decides, or the peer's own scores if nobody shares any. `round_ranking.py` has the rule.
`STATE/best-round.json` remembers the last choice together with its shared scores, because long curves lose old points.
Scores are optional, so a file that cannot be read counts as empty.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm.chain.position import stored_digest
from swarm.errors import StateError
from swarm.events.scoreboard import PeerScores, SharedScore
from swarm.storage.disk import read_file
from swarm.storage.past_rounds import record_reader, restorable_rounds
from swarm.storage.round_ranking import Curve, CurvesByMember, choose_round, last_common_round, scored_rounds
from swarm.storage.scoreboard import read_scoreboard
from swarm.storage.scores import Series, read_scores
from swarm.telemetry.scores import REPLAY_PREFIX

BEST_ROUND_NAME = "best-round.json"
_THIS_PEER = ""
"""Stands for the member of scores that are not from the scoreboard."""


class BestRound(msgspec.Struct, frozen=True, kw_only=True):
    """The round with the best scores so far."""

    round: int
    record: str
    """The hex digest of the round's record, which tells whether a rollback has undone it."""
    by_scoreboard: bool
    scores: dict[str, dict[str, float]]
    """Every member on the scoreboard, with any scores of this round by `_series_key`."""


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """The scores in a state folder, and the best of the rounds that it can restore."""

    curves: CurvesByMember
    compared: Sequence[int]
    """The scored rounds that all members have reached, oldest first."""
    awaited: Sequence[int]
    """Up to two later rounds that are worth keeping until all members have reached them."""
    best: BestRound | None
    previous: BestRound | None
    """The stored choice."""
    restorable: Mapping[int, int]
    """The rounds that the folder can restore, each with the checkpoint from which it is replayed."""


def read_best_round(state: Path) -> BestRound | None:
    """Return the peer's last choice, or None if there is none or a rollback has undone its round."""
    with suppress(StateError, msgspec.DecodeError, UnicodeDecodeError):
        best = msgspec.json.decode(read_file(state / BEST_ROUND_NAME) or b"", type=BestRound)
        if best.record == _record_digest(state, best.round):
            return best
    return None


def read_scoreboard_with(state: Path, best: BestRound | None) -> list[PeerScores]:
    """Return the scoreboard, with the best round's points put back into the curves that are still on it."""
    entries: list[PeerScores] = []
    with suppress(StateError):
        entries = read_scoreboard(state)
    if best is None:
        return entries

    def restore(member: str, score: SharedScore) -> SharedScore:
        value = best.scores.get(member, {}).get(_series_key(score))
        if value is None or not score.start_round < best.round < score.round:
            return score
        points = {best.round: value} | dict(score.curve)
        return replace(score, curve=tuple(sorted(points.items())))

    return [replace(entry, scores=tuple(restore(entry.member, score) for score in entry.scores)) for entry in entries]


def read_ranking(state: Path, head_round: int) -> Ranking:
    """Compare the peer's last choice with the later rounds up to `head_round`.

    Raises:
        StateError: The checkpoints or records cannot be read.
    """
    previous = read_best_round(state)
    shared: dict[str, list[SharedScore]] = defaultdict(list)
    for entry in read_scoreboard_with(state, previous):
        shared[entry.member] += entry.scores
    # The loss on the replay corpus is usually lowest before any training, and says nothing about the gain.
    own = {_THIS_PEER: [series for series in read_scores(state) if not series.dataset.startswith(REPLAY_PREFIX)]}
    curves, common_round = _choose_source(_curves_of(shared, head_round), _curves_of(own, head_round))
    by_scoreboard = _THIS_PEER not in curves

    restorable = restorable_rounds(state) if curves or previous else {}
    rounds = scored_rounds(curves)
    compared = [number for number in rounds if number <= common_round]
    candidates = [number for number in compared if number in restorable]
    if compared and previous is not None and previous.round in restorable:
        # Earlier rounds have already lost against it, unless other scores decided that.
        decided_until = previous.round if previous.by_scoreboard == by_scoreboard else -1
        candidates = [previous.round, *(number for number in candidates if number > decided_until)]

    best = None
    chosen = choose_round(curves, candidates)
    if chosen is not None:
        scores = {member: _scores_at(series, chosen) for member, series in shared.items()}
        record = _record_digest(state, chosen) or ""
        best = BestRound(round=chosen, record=record, by_scoreboard=by_scoreboard, scores=scores)

    # While the model improves, the favourite moves on before late scores reach it. The oldest round does not.
    later = [number for number in rounds if number > common_round and number in restorable]
    favourite = choose_round(curves, later)
    awaited = [] if favourite is None else [favourite, later[0]]
    return Ranking(
        curves=curves, compared=compared, awaited=awaited, best=best, previous=previous, restorable=restorable
    )


def _choose_source(shared: CurvesByMember, own: CurvesByMember) -> tuple[CurvesByMember, int]:
    """Return the shared curves, or the peer's own if all members are silent, with the last round to compare."""
    newest_round = max(scored_rounds({**shared, **own}), default=0)
    common_round = last_common_round(shared, newest_round)
    return (own, newest_round) if common_round is None else (shared, common_round)


def _curves_of(series_by_member: Mapping[str, Sequence[SharedScore | Series]], head_round: int) -> CurvesByMember:
    """Return the curves that count, up to the head."""
    curves: dict[str, list[Curve]] = {}
    for member, all_series in series_by_member.items():
        # Chance moves an exam by far more than training moves a loss, so losses decide for a member that has any.
        losses = [series for series in all_series if series.kind == "loss"]
        for series in losses or all_series:
            sign = -1 if series.higher_is_better else 1
            curve = [(number, sign * value) for number, value in series.curve if number <= head_round]
            if curve:
                curves.setdefault(member, []).append(curve)
    return curves


def _scores_at(scores: Sequence[SharedScore], round_number: int) -> dict[str, float]:
    return {_series_key(score): value for score in scores for number, value in score.curve if number == round_number}


def _series_key(score: SharedScore) -> str:
    """Identify one of a member's series. The first point tells a new sample from the old one, and two peers apart."""
    return f"{score.start_round}/{score.start}/{score.language}/{score.name}"


def _record_digest(state: Path, round_number: int) -> str | None:
    digest = stored_digest(record_reader(state), round_number)
    return None if digest is None else digest.hex()
