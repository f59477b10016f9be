"""Scores a model and its round 0 for `tapestry eval`: on tasks, and on windows of text.

The loss is that of `model(ids, labels=ids)` in transformers, without the router's term of a mixture of experts. No
window spans two documents. Each begins with BOS if the tokenizer adds one, and its first token is not scored. A
conversation is one window, in the model's chat template, and only its answers are scored.

Shapes: L tokens of a window, V tokens of the vocabulary.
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
"""More than real text has on average. Bounds the part of a huge document that is tokenized."""


@dataclass
class HeldOut:
    """The windows that every model is scored on."""

    windows: list[list[int]]
    """Tokens, with the masks of peers.data.masks."""
    tokens: int = 0
    """Tokens that are scored."""
    bytes: int = 0
    """UTF-8 bytes of those tokens."""
    files: int = 0
    is_cut: bool = False
    """Whether the limit of tokens has left text out."""
    conversations: int = 0
    tally: ConversationTally = field(default_factory=ConversationTally)

    @property
    def remarks(self) -> list[str]:
        """The conversations that are skipped or cut."""
        is_long = any(self.tally.counts[cause] for cause in (Cause.TOO_LONG, Cause.CUT_BEHIND, Cause.CUT_INSIDE))
        return [*self.tally.lines, *(["--sequence-length sets the context"] if is_long else [])]


@dataclass(frozen=True)
class Score:
    loss: float
    """Nats a token."""
    bits_per_byte: float


def read_held_out(files: Sequence[TextFile], reading: Reading, context: int, most_tokens: int) -> HeldOut:
    """The beginnings of the files, in equal shares of `most_tokens`.

    Raises:
        DataError: a file cannot be read, or there is no token to score.
        ModelError: conversations need a chat template, and the model has none.
    """
    found, check = HeldOut([]), ModelCheck(reading.folder)
    if len(files) * context <= most_tokens:  # small files go first, and leave the rest of their share to large ones
        files = sorted(files, key=lambda file: file.path.stat().st_size)
    for number, file in enumerate(files):
        if file.remarks is not None:
            file.remarks.check = check
        before = found.tokens
        until = min(most_tokens, before + max(context - 1, (most_tokens - before) // (len(files) - number)))
        if has_conversations(file.source):
            _add_conversations(found, file, check.template, reading.words, context, until)
        else:
            _add_text(found, file, reading.words, context, until)
        found.files += found.tokens > before
        if found.is_cut and found.tokens == most_tokens:
            break
    if not found.bytes:
        lack = "the text is too short to score: give --text files with some sentences"
        raise DataError("; ".join(found.remarks) or lack)
    return found


def score(model: torch.nn.Module, text: HeldOut, tell: Callable[[int], None]) -> Score:
    """The mean over all scored tokens. `tell` gets the number of tokens done. Raises ModelError."""
    nats, done = 0.0, 0
    with torch.no_grad():
        for window in text.windows:
            tell(done)
            ids_L, is_scored_L = ids_of(torch.tensor(window)), is_target(torch.tensor(window[1:]))
            logits_LV = model(input_ids=ids_L[None], use_cache=False).logits[0]
            targets_L = ids_L[1:].masked_fill(~is_scored_L, IGNORED)
            nats += float(functional.cross_entropy(logits_LV[:-1].float(), targets_L, reduction="sum"))
            done += int(is_scored_L.sum())
    if not math.isfinite(nats):
        raise ModelError("the model's loss is not a finite number: its weights are broken, so take an earlier round")
    return Score(nats / text.tokens, nats / math.log(2) / text.bytes)


def _add_text(found: HeldOut, file: TextFile, words: TextTokenizer | None, context: int, until: int) -> None:
    """Adds windows of a file, until `found` has so many tokens."""
    texts = file.documents(_CHARACTERS_PER_TOKEN * (until - found.tokens + context))
    for ids, ends in (window for text in texts for window in _windows(text, words, context)):
        scored = min(len(ids) - 1, until - found.tokens)
        if scored:
            found.windows.append(ids[: scored + 1])
            found.tokens += scored
            found.bytes += ends[scored] - ends[0]
        if scored < len(ids) - 1:
            found.is_cut = True
            return


def _add_conversations(
    found: HeldOut, file: TextFile, template: ChatTemplate, words: TextTokenizer | None, context: int, until: int
) -> None:
    """The same for conversations, each of which is one window."""
    for row in rows_of(file.source, remarks=file.remarks):
        if isinstance(row, Cause):
            found.tally.add(row, file=file.source.name)
        elif (tokens := template.encode(row, context, found.tally)) is not None:
            targets = np.flatnonzero(tokens.is_target)
            if scored := min(len(targets), until - found.tokens):
                window_L = mask_prompts(tokens.ids, tokens.is_target)[: targets[scored - 1] + 1]
                found.windows.append(window_L.tolist())
                found.tokens += scored
                found.bytes += answer_bytes(window_L, words)
                found.conversations += 1
            if scored < len(targets):
                found.is_cut = True
                return


def _windows(text: str, words: TextTokenizer | None, context: int) -> Iterator[tuple[list[int], list[int]]]:
    """The tokens of each window of a document, and the byte at which each token ends."""
    if words is None:
        ids = list(text.encode())
        ends = list(range(len(ids) + 1))
    else:
        encoded = words.tokenizer.encode(text, add_special_tokens=False)
        ids, ends, at = encoded.ids, [0], 0
        for _, end in encoded.offsets:
            ends.append(ends[-1] + len(text[at:end].encode()))
            at = max(at, end)
    bos = [] if words is None or words.bos is None else [words.bos]
    step = context - len(bos)
    for start in range(0, len(ids), step):
        yield [*bos, *ids[start : start + step]], ends[start + 1 - len(bos) : start + step + 1]


@dataclass(frozen=True)
class Scores:
    """One model's scores."""

    text: Score | None
    tasks: "list[TaskResult]"


def loss_table(opened: LoadedModel, now: Scores, first: Scores | None) -> tuple[dict[str, Any], list[str]]:
    """The losses for `--json`, and as a table."""
    loss, zero = now.text, None if first is None else first.text
    assert loss is not None, "the text was scored"
    change = None if zero is None or not zero.loss else 100 * (loss.loss / zero.loss - 1)
    return {**asdict(loss), "round0": None if zero is None else asdict(zero), "change_percent": change}, [
        f"{'':<12} {'nats a token':>12} {'bits per byte':>14}",
        *([] if zero is None or first is now else [_row("round 0", zero)]),
        _row(model_label(opened), loss) + ("" if change is None or first is now else f"   {change:+.2f} %"),
    ]


def choose_window(opened: LoadedModel, typed: int | None, most: int) -> int:
    longest = opened.longest
    if typed is not None:
        if longest is not None and typed > longest:
            raise UsageError(f"--sequence-length: give at most {longest}, the model's context")
        return typed
    usual = min(most, longest or most)
    if opened.run is None or opened.run.charter.model.checkpoint_digest:
        return usual
    return max(2, min(usual, opened.run.charter.training.sequence_length))  # a new model has seen no longer text


def make_scorer(
    opened: LoadedModel,
    held: HeldOut | None,
    loaded: "Sequence[LoadedTasks]",
    asking: "PromptSettings | None",
    fetcher: BaseFetcher,
) -> Callable[[str], Scores]:
    """A function that scores the weights in the model, under a name for its progress."""
    tokenizer, remarked = tokenizer_of(opened) if loaded else None, set[str]()
    if asking is not None and asking.chat and not getattr(tokenizer, "chat_template", None):
        raise UsageError("the model has no chat template: leave --chat out")

    def scored(name: str) -> Scores:
        def say(text: str) -> None:
            fetcher.say(f"{name}: {text}")

        results: list[TaskResult] = []
        if asking is not None:
            from peers.tools.eval_tasks.scoring import score_tasks

            results, remarks = score_tasks(opened.model, tokenizer, loaded, asking, say)
            for remark in (each for each in remarks if each not in remarked):
                remarked.add(remark)
                fetcher.warn(remark)
        if held is None:
            return Scores(None, results)
        tokens = held.tokens
        return Scores(score(opened.model, held, lambda done: say(f"{done:,} of {tokens:,} tokens scored")), results)

    return scored


def score_with_round_zero(
    opened: LoadedModel, scored: Callable[[str], Scores], round0: str | None, fetcher: BaseFetcher
) -> tuple[Scores, Scores | None]:
    """The scores of the model and of round 0. The model holds the weights of round 0 afterwards."""
    if opened.round == 0 and opened.source is not None:
        only = scored("round 0")
        return only, only
    if opened.run is None:
        if round0 is not None:
            raise UsageError("this model is no export of a run, so it has no round 0: leave --initial-weights out")
        go_back = "round 0 is not scored, since this model is no export of a run: score other models one by one"
    else:
        go_back = find_round_zero_loader(opened, opened.run, round0, fetcher)
    if isinstance(go_back, str):
        fetcher.warn(go_back)
        return scored(model_label(opened)), None
    now = scored(model_label(opened))
    go_back()
    return now, scored("round 0")


def model_label(opened: LoadedModel) -> str:
    is_named = opened.round or (opened.round == 0 and opened.source is not None)
    return f"round {opened.round}" if is_named else "the model"


def _row(name: str, found: Score) -> str:
    return f"{name:<12} {found.loss:>12.4f} {found.bits_per_byte:>14.4f}"
