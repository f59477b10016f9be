"""Reads from a state folder which of its rounds has the best scores. Nothing is written, so its peer may be running.

The members' scoreboard decides, or the peer's own scores if nobody shares any. `round_ranking.py` has the rule.
`STATE/best-round.json` remembers the last choice together with its scores, because long curves lose old points.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm.chain.position import stored_digest
from swarm.events.scoreboard import SharedScore
from swarm.storage.disk import read_file
from swarm.storage.past_rounds import record_reader, restorable_rounds
from swarm.storage.round_ranking import ScoresByMember, choose_round, complete_rounds
from swarm.storage.scoreboard import read_scoreboard
from swarm.storage.scores import Series, read_scores

BEST_ROUND_NAME = "best-round.json"
_THIS_PEER = ""
"""Stands for the member of scores that are not from the scoreboard."""

_AnySeries = SharedScore | Series


class BestRound(msgspec.Struct, frozen=True, kw_only=True):
    """The round with the best scores so far."""

    round: int
    record: str
    """The hex digest of the round's record, which tells whether a rollback has undone it."""
    by_scoreboard: bool
    scores: ScoresByMember


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """The scores in a state folder, and the best of the rounds that it can restore."""

    table: Mapping[int, ScoresByMember]
    best: BestRound | None
    restorable: Mapping[int, int]
    """The rounds that the folder can restore, each with the checkpoint from which it is replayed."""


def read_best_round(state: Path) -> BestRound | None:
    """Return the peer's last choice, or None if there is none or its file is damaged. Raises StateError."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(state / BEST_ROUND_NAME) or b"", type=BestRound)
    return None


def read_ranking(state: Path, head_round: int) -> Ranking:
    """Compare the peer's last choice with the later rounds up to `head_round`. Raises StateError."""
    previous = read_best_round(state)
    if previous is not None and previous.record != _record_digest(state, previous.round):
        previous = None

    series_by_member: dict[str, list[_AnySeries]] = defaultdict(list)
    for entry in read_scoreboard(state):
        series_by_member[entry.member] += entry.scores
    # A rollback can empty the scoreboard for a while, which must not cost the members' best round.
    by_scoreboard = bool(series_by_member) or (previous is not None and previous.by_scoreboard)
    if not by_scoreboard:
        series_by_member[_THIS_PEER] += read_scores(state)
    if previous is not None and previous.by_scoreboard != by_scoreboard:
        previous = None

    table = _tabulate(series_by_member, head_round)
    if previous is not None:
        for member, scores in previous.scores.items():
            by_member = table.setdefault(previous.round, {})
            by_member[member] = scores | by_member.get(member, {})

    restorable = restorable_rounds(state)
    candidates = [number for number in complete_rounds(table) if number in restorable]
    if previous is not None and previous.round in restorable and previous.round in table:
        candidates = [previous.round, *(number for number in candidates if number > previous.round)]
    chosen = choose_round(table, candidates)
    record = None if chosen is None else _record_digest(state, chosen)
    if chosen is None or record is None:
        return Ranking(table=table, best=None, restorable=restorable)
    best = BestRound(round=chosen, record=record, by_scoreboard=by_scoreboard, scores=table[chosen])
    return Ranking(table=table, best=best, restorable=restorable)


def _tabulate(series_by_member: Mapping[str, Sequence[_AnySeries]], head_round: int) -> dict[int, ScoresByMember]:
    """Return the scores that count, by round."""
    table: dict[int, ScoresByMember] = {}
    for member, all_series in series_by_member.items():
        # Chance moves an exam by far more than training moves a loss, so losses decide for a member that has any.
        losses = [series for series in all_series if series.kind == "loss"]
        for series in losses or all_series:
            curve = series.curve
            # The first point tells apart two data sets of one language, and a new sample from the old one.
            start_round, start = curve[0]
            key = f"{start_round}/{start}/{series.higher_is_better:d}/{series.language}/{series.name}"
            for number, value in curve:
                if number <= head_round:
                    scores = table.setdefault(number, {}).setdefault(member, {})
                    scores[key] = -value if series.higher_is_better else value
    return table


def _record_digest(state: Path, round_number: int) -> str | None:
    digest = stored_digest(record_reader(state), round_number)
    return None if digest is None else digest.hex()
