"""Scores a model and its run's initial weights, *round 0*, for `tapestry eval`, on held-out text and on tasks.

The loss is that of `model(ids, labels=ids)` in transformers, without the router's term of a mixture of experts. Text is
cut into *windows*, sequences that the model reads at once. No window spans two documents. Each begins with BOS if the
tokenizer adds one, and its first token is not scored. A conversation is one window, in the model's chat template, and
only its answers are scored.

In the names of tensors, L is the number of tokens in a window, and V the size of the vocabulary.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.nn import functional

from peers.data.chat import Cause, ChatTemplate, ConversationTally, ModelCheck
from peers.data.masks import ids_of, is_target, mask_prompts
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.tokens import TextTokenizer
from peers.models.chat_scoring import answer_bytes
from peers.models.loss import IGNORED
from peers.models.reading import Reading
from peers.tools.export.eval_inputs import TextFile
from peers.tools.export.loading import LoadedModel, find_round_zero_loader
from peers.tools.export.sampling import tokenizer_of
from peers.tools.export.source import BaseFetcher
from swarm.errors import DataError, ModelError, UsageError

if TYPE_CHECKING:
    from peers.tools.eval_tasks.loading import LoadedTasks
    from peers.tools.eval_tasks.scoring import PromptSettings, TaskResult

_CHARACTERS_PER_TOKEN = 64
"""More than real text has on average. It limits how much of a huge document is tokenized."""


@dataclass
class HeldOut:
    """The windows of text that every model is scored on."""

    windows: list[list[int]]
    """The tokens of each window. Those of prompts are masked as in `peers.data.masks`."""
    tokens: int = 0
    """The number of tokens that are scored."""
    bytes: int = 0
    """The size of those tokens in UTF-8."""
    files: int = 0
    """The number of files that contributed a token."""
    is_cut: bool = False
    """Whether the limit on tokens has left some text out."""
    conversations: int = 0
    tally: ConversationTally = field(default_factory=ConversationTally)

    @property
    def remarks(self) -> list[str]:
        """Sentences about the conversations that were skipped or cut."""
        lines = list(self.tally.lines)
        if any(self.tally.counts[cause] for cause in (Cause.TOO_LONG, Cause.CUT_BEHIND, Cause.CUT_INSIDE)):
            lines.append("--sequence-length sets the context")
        return lines


@dataclass(frozen=True)
class Score:
    """A model's loss on held-out text."""

    loss: float
    """The loss in nats per token."""
    bits_per_byte: float


def read_held_out(files: Sequence[TextFile], reading: Reading, context: int, max_tokens: int) -> HeldOut:
    """Read the beginnings of the files as windows of `context` tokens, giving each an equal share of `max_tokens`.

    Args:
        reading: the model's tokenizer and folder. A model without a tokenizer reads bytes.

    Raises:
        DataError: a file cannot be read, or there is no token to score.
        ModelError: conversations need a chat template, and the model has none.
    """
    held_out = HeldOut([])
    check = ModelCheck(reading.folder)
    if len(files) * context <= max_tokens:
        # Every file gets a window. Small ones go first, and leave the rest of their share to large ones.
        files = sorted(files, key=lambda file: file.path.stat().st_size)

    for index, file in enumerate(files):
        if file.remarks is not None:
            file.remarks.check = check
        tokens_before = held_out.tokens
        share = (max_tokens - tokens_before) // (len(files) - index)
        token_limit = min(max_tokens, tokens_before + max(context - 1, share))  # at least one full window
        if has_conversations(file.source):
            _add_conversations(held_out, file, check.template, reading.tokenizer, context, token_limit)
        else:
            _add_text(held_out, file, reading.tokenizer, context, token_limit)
        if held_out.tokens > tokens_before:
            held_out.files += 1
        if held_out.is_cut and held_out.tokens == max_tokens:
            break

    if not held_out.bytes:
        too_short = "the text is too short to score: give --text files with some sentences"
        raise DataError("; ".join(held_out.remarks) or too_short)
    return held_out


def score_text(model: torch.nn.Module, text: HeldOut, on_progress: Callable[[int], None]) -> Score:
    """Return the mean loss over all scored tokens, reporting how many are done. Raises ModelError."""
    nats = 0.0
    tokens_done = 0
    with torch.no_grad():
        for window in text.windows:
            on_progress(tokens_done)
            ids_L = ids_of(torch.tensor(window))
            is_scored_L = is_target(torch.tensor(window[1:]))
            logits_LV = model(input_ids=ids_L[None], use_cache=False).logits[0]
            targets_L = ids_L[1:].masked_fill(~is_scored_L, IGNORED)
            nats += float(functional.cross_entropy(logits_LV[:-1].float(), targets_L, reduction="sum"))
            tokens_done += int(is_scored_L.sum())
    if not math.isfinite(nats):
        raise ModelError("the model's loss is not a finite number: its weights are broken, so take an earlier round")
    return Score(nats / text.tokens, nats / math.log(2) / text.bytes)


def _add_text(
    held_out: HeldOut, file: TextFile, tokenizer: TextTokenizer | None, context: int, token_limit: int
) -> None:
    """Add windows from a file of documents, until `held_out` has `token_limit` tokens."""
    max_characters = _CHARACTERS_PER_TOKEN * (token_limit - held_out.tokens + context)
    for document in file.documents(max_characters):
        for ids, end_offsets in _split_into_windows(document, tokenizer, context):
            scorable = len(ids) - 1
            scored = min(scorable, token_limit - held_out.tokens)
            if scored:
                held_out.windows.append(ids[: scored + 1])
                held_out.tokens += scored
                held_out.bytes += end_offsets[scored] - end_offsets[0]
            if scored < scorable:
                held_out.is_cut = True
                return


def _add_conversations(
    held_out: HeldOut,
    file: TextFile,
    template: ChatTemplate,
    tokenizer: TextTokenizer | None,
    context: int,
    token_limit: int,
) -> None:
    """Add one window for each conversation in a file, until `held_out` has `token_limit` tokens."""
    for row in rows_of(file.source, remarks=file.remarks):
        if isinstance(row, Cause):
            held_out.tally.add(row, file=file.source.name)
            continue
        tokens = template.encode(row, context, held_out.tally)
        if tokens is None:
            continue

        answer_positions = np.flatnonzero(tokens.is_target)
        scored = min(len(answer_positions), token_limit - held_out.tokens)
        if scored:
            window_L = mask_prompts(tokens.ids, tokens.is_target)[: answer_positions[scored - 1] + 1]
            held_out.windows.append(window_L.tolist())
            held_out.tokens += scored
            held_out.bytes += answer_bytes(window_L, tokenizer)
            held_out.conversations += 1
        if scored < len(answer_positions):
            held_out.is_cut = True
            return


def _split_into_windows(
    text: str, tokenizer: TextTokenizer | None, context: int
) -> Iterator[tuple[list[int], list[int]]]:
    """Yield the tokens of each window of a document, with the byte offset at which each of them ends."""
    # Token i covers the bytes from offsets[i] to offsets[i + 1].
    if tokenizer is None:
        ids = list(text.encode())
        offsets = list(range(len(ids) + 1))
    else:
        encoded = tokenizer.tokenizer.encode(text, add_special_tokens=False)
        ids = encoded.ids
        offsets = [0]
        characters_done = 0
        for _, end in encoded.offsets:
            offsets.append(offsets[-1] + len(text[characters_done:end].encode()))
            characters_done = max(characters_done, end)

    bos = [] if tokenizer is None or tokenizer.bos is None else [tokenizer.bos]
    step = context - len(bos)
    for start in range(0, len(ids), step):
        # BOS has no bytes, so it ends where the window's first token begins.
        end_offsets = offsets[start + 1 - len(bos) : start + step + 1]
        yield [*bos, *ids[start : start + step]], end_offsets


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
    held_out: HeldOut | None,
    tasks: "Sequence[LoadedTasks]",
    settings: "PromptSettings | None",
    fetcher: BaseFetcher,
) -> Callable[[str], Scores]:
    """Return a function that scores whatever weights `opened` has at the time. Its argument labels the progress."""
    tokenizer = tokenizer_of(loaded) if tasks else None
    if settings is not None and settings.chat and not getattr(tokenizer, "chat_template", None):
        raise UsageError("the model has no chat template: leave --chat out")
    shown_remarks: set[str] = set()

    def score_model(label: str) -> Scores:
        def report(text: str) -> None:
            fetcher.report(f"{label}: {text}")

        results: list[TaskResult] = []
        if settings is not None:
            from peers.tools.eval_tasks.scoring import score_tasks

            results, remarks = score_tasks(loaded.model, tokenizer, tasks, settings, report)
            for remark in remarks:
                if remark not in shown_remarks:
                    shown_remarks.add(remark)
                    fetcher.warn(remark)
        if held_out is None:
            return Scores(None, results)
        total = held_out.tokens
        text_score = score_text(loaded.model, held_out, lambda done: report(f"{done:,} of {total:,} tokens scored"))
        return Scores(text_score, results)

    return score_model


def score_with_round_zero(
    loaded: LoadedModel, score_model: Callable[[str], Scores], initial_weights: str | None, fetcher: BaseFetcher
) -> tuple[Scores, Scores | None]:
    """Score the model, and then round 0 if it can be found. That leaves the weights of round 0 in `opened`.

    If the model is round 0 itself, both results are the same object.
    """
    if loaded.round == 0 and loaded.source is not None:
        scores = score_model("round 0")
        return scores, scores
    if loaded.run is None:
        if initial_weights is not None:
            raise UsageError("this model is no export of a run, so it has no round 0: leave --initial-weights out")
        fetcher.warn("round 0 is not scored, since this model is no export of a run: score other models one by one")
        return score_model(model_label(loaded)), None

    # This is a function that loads round 0 into `opened`, or a sentence that says why it cannot be found.
    loader_or_reason = find_round_zero_loader(loaded, loaded.run, initial_weights, fetcher)
    if isinstance(loader_or_reason, str):
        fetcher.warn(loader_or_reason)
        return score_model(model_label(loaded)), None
    current = score_model(model_label(loaded))
    loader_or_reason()
    return current, score_model("round 0")


def model_label(loaded: LoadedModel) -> str:
    """Return the model's name in tables and progress messages."""
    is_verified_round0 = loaded.round == 0 and loaded.source is not None
    if loaded.round or is_verified_round0:
        return f"round {loaded.round}"
    return "the model"


def _format_row(name: str, score: Score) -> str:
    return f"{name:<12} {score.loss:>12.4f} {score.bits_per_byte:>14.4f}"
