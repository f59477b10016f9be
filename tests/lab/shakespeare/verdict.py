"""Summarises each arm's runs, and judges the bars. Nothing here trains or does I/O.

An arm's *worth* is the tokens that one machine needs for the same loss, divided by a quarter of the arm's tokens. That
machine has the same optimizer: nanoGPT's recipe, or Muon with the settings that were tuned for DDP.
"""

import asyncio
from collections.abc import Mapping, Sequence
from statistics import mean
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from benchmarks.scaling.worth import Worth, search_worth
from tests.lab.shakespeare.measuring import Outcome
from tests.lab.shakespeare.recipes import NanoGpt
from tests.lab.shakespeare.task import LENGTH, PEERS

ALONE_WORTHS = (1, 2, 4)
"""The lengths of one machine's runs, as multiples of a peer's tokens."""
_AIMED_WORTH = 3
_MIN_STEPS_PER_ROUND = 10
"""With fewer, own loops would match DDP only by averaging almost as often."""


class Arm(NamedTuple):
    title: str
    alone: Literal["alone-nanogpt", "alone-muon"]
    """The arm against which its worth is measured."""
    is_tapestry: bool = False


ARMS = {
    "alone-nanogpt": Arm("one machine, nanoGPT's recipe", "alone-nanogpt"),
    "ddp-nanogpt": Arm("DDP, nanoGPT's recipe", "alone-nanogpt"),
    "own-loops": Arm("own loops", "alone-nanogpt", is_tapestry=True),
    "gradient": Arm("own loops, mode gradient", "alone-nanogpt", is_tapestry=True),
    "alone-muon": Arm("one machine, tuned", "alone-muon"),
    "ddp-muon": Arm("DDP, tuned", "alone-muon"),
    "torchft": Arm("torchft's DiLoCo, tuned", "alone-muon"),
    "hivemind": Arm("hivemind, tuned", "alone-muon"),
    "built-in": Arm("built-in trainers", "alone-muon", is_tapestry=True),
    "churn": Arm("one late, one killed", "alone-muon", is_tapestry=True),
    "consortium": Arm("plain consortium", "alone-muon", is_tapestry=True),
    "secure": Arm("secure consortium", "alone-muon", is_tapestry=True),
    "simulator": Arm("simulator", "alone-muon", is_tapestry=True),
    "bare-loop": Arm("bare loop with the trainers' batch", "alone-muon"),
}


class LossBar(NamedTuple):
    """The most by which an arm's mean loss may exceed another's."""

    arm: str
    reference: str
    percent: float
    is_two_sided: bool = False
    """Whether the loss may not be lower by more either, because the arm should compute the same as its reference."""


_LOSS_BARS = {
    "own loops are as good as DDP": LossBar("own-loops", "ddp-nanogpt", 0),
    "mode gradient is within 1 % of DDP": LossBar("gradient", "ddp-nanogpt", 1, is_two_sided=True),
    "built-in trainers are within 3 % of tuned DDP": LossBar("built-in", "ddp-muon", 3),
    "built-in trainers are as good as torchft": LossBar("built-in", "torchft", 0),
    "built-in trainers are as good as hivemind": LossBar("built-in", "hivemind", 0),
    "the secure consortium is within 1 % of the plain one": LossBar("secure", "consortium", 1),
    "the simulator is within 1 % of the real peers": LossBar("simulator", "built-in", 1, is_two_sided=True),
}


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """The means over an arm's seeds. One machine has a row for each length."""

    arm: str
    tokens: int
    loss: float
    losses: list[float]
    worth: Worth | None
    sent_bytes_per_peer: int
    averagings: int
    cpu_s: float


class Verdict(msgspec.Struct, frozen=True):
    figure: str
    outcome: Literal["met", "missed by less than the seeds' spread", "missed"]


def summarise(outcomes: Mapping[str, Sequence[Outcome]]) -> list[Row]:
    """Return the rows of the arms that have run, in the order of `ARMS`."""
    rows: list[Row] = []
    for name, arm in ARMS.items():
        runs = outcomes.get(name, ())
        if name == arm.alone:
            rows += [_mean_row(name, [run], runs) for run in runs]
        elif runs:
            rows.append(_mean_row(name, runs, outcomes.get(arm.alone, ())))
    return rows


def _mean_row(arm: str, runs: Sequence[Outcome], alone: Sequence[Outcome]) -> Row:
    tokens = round(mean(run.tokens for run in runs))
    loss = mean(run.loss for run in runs)
    is_one_machine = arm in (ARMS[arm].alone, "bare-loop")
    return Row(
        arm=arm,
        tokens=tokens,
        loss=loss,
        losses=[run.loss for run in runs],
        worth=_worth(loss, tokens, alone) if alone and not is_one_machine else None,
        sent_bytes_per_peer=round(mean(run.usage.sent_bytes_per_peer for run in runs)),
        averagings=round(mean(run.averagings for run in runs)),
        cpu_s=round(mean(run.usage.cpu_s for run in runs), 1),
    )


def _worth(loss: float, tokens: int, alone: Sequence[Outcome]) -> Worth:
    losses = dict(zip(ALONE_WORTHS, (run.loss for run in alone), strict=True))

    async def loss_of(worth: float) -> float:
        return losses[round(worth)]

    first, *_, last = ALONE_WORTHS
    worth = asyncio.run(search_worth(loss, loss_of, first_replicas=first, min_replicas=first, max_replicas=last))
    # Real peers stop only at the end of a round, so they train on a little more than was planned.
    return replace(worth, replicas=worth.replicas * alone[-1].tokens / tokens)


def judge(rows: Sequence[Row]) -> dict[str, Verdict]:
    """Return the verdict on each bar whose arms have run."""
    by_arm = {row.arm: row for row in rows}
    verdicts: dict[str, Verdict] = {}
    for text, bar in _LOSS_BARS.items():
        if bar.arm in by_arm and bar.reference in by_arm:
            verdicts[text] = _judge_loss(bar, by_arm[bar.arm].losses, by_arm[bar.reference].losses)

    for rival in ("torchft", "hivemind"):
        if "built-in" in by_arm and rival in by_arm:
            share = by_arm["built-in"].sent_bytes_per_peer / by_arm[rival].sent_bytes_per_peer
            verdict = Verdict(f"{share:.2f} times as many", "met" if share < 1 else "missed")
            verdicts[f"built-in trainers send fewer bytes than {rival}"] = verdict

    if "own-loops" in by_arm:
        verdicts |= _judge_own_loops(by_arm["own-loops"])
    return verdicts


def _judge_own_loops(row: Row) -> dict[str, Verdict]:
    steps_per_round = row.tokens / (PEERS * NanoGpt().batch_size * LENGTH) / row.averagings
    verdict = Verdict(f"{steps_per_round:.1f}", "met" if steps_per_round >= _MIN_STEPS_PER_ROUND else "missed")
    verdicts = {f"own loops make at least {_MIN_STEPS_PER_ROUND} steps a round": verdict}

    if row.worth is not None:
        verdict = Verdict(str(row.worth), "met" if row.worth.replicas >= _AIMED_WORTH else "missed")
        verdicts[f"own loops are worth {_AIMED_WORTH} machines (an aim)"] = verdict
    return verdicts


def _judge_loss(bar: LossBar, losses: Sequence[float], reference_losses: Sequence[float]) -> Verdict:
    # Only the seeds that both arms have are compared.
    ours, theirs = zip(*zip(losses, reference_losses, strict=False), strict=True)
    change_percent = 100 * (mean(ours) / mean(theirs) - 1)
    spread_percent = 100 * max(max(ours) - min(ours), max(theirs) - min(theirs)) / mean(theirs)
    figure = f"{change_percent:+.2f} % of loss, with a spread of {spread_percent:.2f} %"

    excess_percent = (abs(change_percent) if bar.is_two_sided else change_percent) - bar.percent
    if excess_percent <= 0:
        return Verdict(figure, "met")
    if excess_percent <= spread_percent:
        return Verdict(figure, "missed by less than the seeds' spread")
    return Verdict(figure, "missed")
