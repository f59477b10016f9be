"""Resolves `--round best`, and explains the choice. `swarm.storage.round_ranking` has the rule."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from swarm.errors import StateError, UsageError
from swarm.net.invite import Invite
from swarm.storage.best_round import BestRound, Ranking, read_ranking
from swarm.storage.round_ranking import choose_round, gains_by_member, median_gain
from swarm.sync.folder import last_record
from swarm.text.escaping import printable, shell_word

RoundChoice = int | Literal["best"] | None
"""The value of `--round`. None stands for the newest round."""
_CLEAR_GAIN = 0.02
"""Healthy training moves a score by up to this share from round to round."""


@dataclass(frozen=True, kw_only=True)
class BestChoice:
    """The best round that a state folder can restore. The fields are also those of `--json`."""

    round: int
    by: Literal["scoreboard", "own scores"]
    reason: str


def choose_best(source: Path | Invite) -> BestChoice:
    """Return the best round of a state folder.

    Raises:
        UsageError: the source is an invite.
        StateError: the folder has no scored round.
    """
    if not isinstance(source, Path):
        raise UsageError("--round best needs the scores in a peer's state folder: give that instead of the invite")
    newest_round = last_record(source)
    ranking = read_ranking(source, newest_round)
    if not ranking.curves:
        raise StateError(
            f"{source} has no scores, so no round is known to be best: give the state folder of a peer that holds out "
            "text or reports metrics, or leave --round out for the newest round"
        )
    best = ranking.best
    if best is None:
        raise StateError(
            f"{source} keeps none of the rounds whose scores can be compared: give another member's state folder, or "
            "leave --round out for the newest round"
        )
    if set(ranking.compared) == {best.round}:
        raise StateError(
            f"only round {best.round} has the scores for a comparison so far: try again after more rounds, or leave "
            "--round out for the newest round"
        )

    sentences = [f"Round {best.round} is the best of the kept rounds, by {_describe_basis(best)}."]
    sentences += _compare_with_others(ranking, best, newest_round)
    by = "scoreboard" if best.by_scoreboard else "own scores"
    return BestChoice(round=best.round, by=by, reason=printable(" ".join(sentences)))


def better_round_hint(state: Path, exported_round: int) -> list[str]:
    """Return a line that names a kept round which scores clearly better than the newest scored one, if there is one."""
    ranking = read_ranking(state, exported_round)
    best = ranking.best
    if best is None:
        return []
    last_compared = max([best.round, *ranking.compared])
    gain = median_gain(ranking.curves, best.round, over=last_compared)
    if gain is None or gain < _CLEAR_GAIN:
        return []
    return [
        f"round {best.round} is {_describe_gain(gain)} than round {last_compared}, by {_describe_basis(best)}: "
        f"`tapestry export {shell_word(state)} --round best --out DIR` writes it"
    ]


def _compare_with_others(ranking: Ranking, best: BestRound, newest_round: int) -> list[str]:
    """Return sentences that compare the best round with the last or first one, and that state the choice's limits."""
    curves = ranking.curves
    compared = sorted({best.round, *ranking.compared})
    sentences: list[str] = []

    other_round = compared[0] if best.round == compared[-1] else compared[-1]
    gain = median_gain(curves, best.round, over=other_round)
    if other_round != best.round and gain is not None:
        text = f"It is {_describe_gain(gain)} than round {other_round}"
        if best.by_scoreboard:
            gains = gains_by_member(curves, best.round, over=other_round)
            details = ", ".join(f"{member} {_describe_gain(gains[member])}" for member in sorted(gains))
            text += f" for the median member ({details})"
        sentences.append(f"{text}.")

    lost_round = choose_round(curves, set(compared).difference(ranking.restorable))
    lost_gain = None if lost_round is None else median_gain(curves, lost_round, over=best.round)
    if lost_gain is not None and lost_gain > 0:
        sentences.append(f"Round {lost_round} was {_describe_gain(lost_gain)} still, but this peer does not have it.")
    if compared[-1] < newest_round:
        sentences.append(f"The rounds after {compared[-1]}, up to {newest_round}, lack scores and were not compared.")
    return sentences


def _describe_basis(best: BestRound) -> str:
    return "the members' scoreboard" if best.by_scoreboard else "this peer's own scores"


def _describe_gain(gain: float) -> str:
    return f"{abs(gain):.2%} {'better' if gain >= 0 else 'worse'}"
