"""Scores a model and its run's initial weights, *round 0*, for `tapestry eval`, on held-out text and on tasks.

The loss is that of `model(ids, labels=ids)` in transformers, without the router's term of a mixture of experts. The
text comes in *windows*, sequences that the model reads at once (`held_out.py`). Both models use the same `LoadedModel`,
one after the other.

In the names of tensors, B is the number of windows in a batch, L their length, and V the size of the vocabulary.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from peers.data.masks import NO_TARGET, ids_of, is_target
from peers.machine.device import compute_device
from peers.models.loss import IGNORED
from peers.tools.export.held_out import HeldOut
from peers.tools.export.loading import LoadedModel
from peers.tools.export.placement import Placement
from peers.tools.export.round_zero import Unavailable, find_round_zero_loader
from peers.tools.export.sampling import tokenizer_of
from peers.tools.export.source import BaseFetcher
from swarm.errors import ModelError, UsageError

if TYPE_CHECKING:
    from peers.tools.eval_tasks.loading import LoadedTasks
    from peers.tools.eval_tasks.scoring import PromptSettings, TaskResult


@dataclass(frozen=True)
class Score:
    """A model's loss on held-out text."""

    loss: float
    """The loss in nats per token."""
    bits_per_byte: float


def score_text(model: torch.nn.Module, text: HeldOut, on_progress: Callable[[int], None]) -> Score:
    """Return the mean loss over all scored tokens, reporting how many are done. Raises ModelError."""
    nats = 0.0
    tokens_done = 0
    device = compute_device(model)
    with torch.no_grad():
        for tokens_BL in _batches(text):
            on_progress(tokens_done)
            ids_BL = ids_of(tokens_BL).to(device)
            # Each position predicts the next token. The last one has none, so its target is ignored.
            next_tokens_BL = functional.pad(tokens_BL[:, 1:], (0, 1), value=NO_TARGET)
            is_scored_BL = is_target(next_tokens_BL)
            targets_BL = ids_of(next_tokens_BL).masked_fill(~is_scored_BL, IGNORED).to(device)
            logits_BLV = model(input_ids=ids_BL, use_cache=False).logits
            nats += float(
                functional.cross_entropy(logits_BLV.flatten(0, 1).float(), targets_BL.flatten(), reduction="sum")
            )
            tokens_done += int(is_scored_BL.sum())
    if not math.isfinite(nats):
        raise ModelError("the model's loss is not a finite number: its weights are broken, so take an earlier round")
    return Score(nats / text.tokens, nats / math.log(2) / text.bytes)


def _batches(text: HeldOut) -> Iterator[torch.Tensor]:
    """Yield windows of similar length as [B, L], in batches that need no more memory than one full window.

    Every forward pass reads all the weights, which for a short conversation takes longer than the arithmetic. The
    padding comes last, where a causal model cannot see it, so no attention mask is needed.
    """
    longest_first = sorted(text.windows, key=len, reverse=True)
    start = 0
    while start < len(longest_first):
        batch_size = max(1, text.context // len(longest_first[start]))
        windows = [torch.tensor(window) for window in longest_first[start : start + batch_size]]
        yield pad_sequence(windows, batch_first=True, padding_value=NO_TARGET)
        start += batch_size


@dataclass(frozen=True)
class Scores:
    """One model's scores."""

    text: Score | None
    tasks: "list[TaskResult]"


def loss_table(loaded: LoadedModel, current: Scores, initial: Scores | None) -> tuple[dict[str, Any], list[str]]:
    """Return the losses of the model and of round 0, as fields for `--json` and as the lines of a table."""
    score = current.text
    assert score is not None, "the text was scored"
    round0 = None if initial is None else initial.text
    change_percent = None
    if round0 is not None and round0.loss:
        change_percent = 100 * (score.loss / round0.loss - 1)
    document = {**asdict(score), "round0": None if round0 is None else asdict(round0), "change_percent": change_percent}

    lines = [f"{'':<12} {'nats a token':>12} {'bits per byte':>14}"]
    model_row = _format_row(model_label(loaded), score)
    if round0 is not None and initial is not current:
        lines.append(_format_row("round 0", round0))
        if change_percent is not None:
            model_row += f"   {change_percent:+.2f} %"
    return document, [*lines, model_row]


def choose_window(loaded: LoadedModel, requested: int | None, default: int) -> int:
    """Return the number of tokens in a window: `--sequence-length`, or as much of `default` as the model can use."""
    context_length = loaded.context_length
    if requested is not None:
        if context_length is not None and requested > context_length:
            raise UsageError(f"--sequence-length: give at most {context_length}, the model's context")
        return requested

    window = min(default, context_length) if context_length else default
    if loaded.run is None or loaded.run.charter.model.checkpoint_digest:
        return window
    # A model that was trained from scratch has never seen a longer sequence than its run's.
    return max(2, min(window, loaded.run.charter.training.sequence_length))


def make_scorer(
    loaded: LoadedModel,
    placement: Placement,
    held_out: HeldOut | None,
    tasks: "Sequence[LoadedTasks]",
    settings: "PromptSettings | None",
    fetcher: BaseFetcher,
) -> Callable[[str], Scores]:
    """Return a function that scores whatever weights `loaded` has at the time. Its argument labels the progress."""
    tokenizer = tokenizer_of(loaded) if tasks else None
    if settings is not None and settings.chat and not getattr(tokenizer, "chat_template", None):
        raise UsageError("the model has no chat template: leave --chat out")
    shown_remarks: set[str] = set()

    def score_placed(placed: LoadedModel, label: str) -> Scores:
        def report(text: str) -> None:
            fetcher.report(f"{label}: {text}")

        results: list[TaskResult] = []
        if settings is not None:
            from peers.tools.eval_tasks.scoring import score_tasks

            results, remarks = score_tasks(placed.model, tokenizer, tasks, settings, report)
            for remark in remarks:
                if remark not in shown_remarks:
                    shown_remarks.add(remark)
                    fetcher.warn(remark)
        if held_out is None:
            return Scores(None, results)
        total = held_out.tokens
        text_score = score_text(placed.model, held_out, lambda done: report(f"{done:,} of {total:,} tokens scored"))
        return Scores(text_score, results)

    def score_model(label: str) -> Scores:
        scores = placement.run(loaded, lambda placed: score_placed(placed, label))
        placement.release()  # the next call is for other weights
        return scores

    return score_model


def score_with_round_zero(
    loaded: LoadedModel, score_model: Callable[[str], Scores], initial_weights: str | None, fetcher: BaseFetcher
) -> tuple[Scores, Scores | None]:
    """Score the model, and then round 0 if it can be found. That leaves the weights of round 0 in `loaded`.

    If the model is round 0 itself, both results are the same object.
    """
    if _is_verified_round_zero(loaded):
        scores = score_model("round 0")
        return scores, scores
    if loaded.run is None:
        if initial_weights is not None:
            raise UsageError("this model is no export of a run, so it has no round 0: leave --initial-weights out")
        fetcher.warn("round 0 is not scored, since this model is no export of a run: score other models one by one")
        return score_model(model_label(loaded)), None

    load_round_zero = find_round_zero_loader(loaded, loaded.run, initial_weights, fetcher)
    if isinstance(load_round_zero, Unavailable):
        fetcher.warn(load_round_zero.warning)
        return score_model(model_label(loaded)), None
    current = score_model(model_label(loaded))
    load_round_zero()
    return current, score_model("round 0")


def _is_verified_round_zero(loaded: LoadedModel) -> bool:
    """Return whether a state folder or the run itself has proved the model to be round 0, and not only its card."""
    return loaded.round == 0 and loaded.source is not None


def model_label(loaded: LoadedModel) -> str:
    """Return the model's name in tables and progress messages."""
    if loaded.round or _is_verified_round_zero(loaded):
        return f"round {loaded.round}"
    return "the model"


def _format_row(name: str, score: Score) -> str:
    return f"{name:<12} {score.loss:>12.4f} {score.bits_per_byte:>14.4f}"
