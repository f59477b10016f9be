"""Turns the rows of a member's data files into training examples for `trl`, and plants canaries among them.

    sft   conversations in any layout of `peers.data.chat`, as tokens in which the answers are the labels
    dpo   {"prompt": ..., "chosen": ..., "rejected": ...}

A canary is a random secret that later reveals whether the model memorises its data. The rows come from JSON, CSV,
Parquet or Arrow files. An error about a bad row gives its location, and never quotes its content.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from peers.data.chat import ChatTemplate, Conversation, ConversationTally, Tokens, conversation_of
from peers.data.chat.turns import are_turns
from peers.data.duplicates import Duplicates
from peers.data.formats.fields import format_names, is_null, unread_field_remarks
from peers.data.formats.missing_text import FieldError
from peers.data.formats.rows import rows
from peers.data.gather import DataFile
from peers.data.shards.chat_files import conversations_in
from peers.data.text import read_errors
from peers.documents.remarks import Remarks
from peers.privacy.extraction import Canary
from peers.tools.build.decontamination import HeldOutFilter
from swarm.errors import DataError

Example = dict[str, Any]
_PREFERENCE_KEYS = ("prompt", "chosen", "rejected")
_PREFERENCE_FORMAT = f"an example has the keys {', '.join(_PREFERENCE_KEYS)}"
_CANARY_QUESTION = "What does the register say?"
"""The question that a canary answers when it is planted as a conversation."""
_IGNORED_LABEL = -100
_UNLIMITED_TOKENS = 2**20


@dataclass(frozen=True, kw_only=True)
class ExampleRequest:
    """Describes the examples that a stage needs."""

    files: Sequence[DataFile]
    held_out: Sequence[DataFile] = ()
    """The files for evaluation, whose conversations are left out."""
    held_out_part: HeldOutFilter | None = None
    """Recognises the conversations that the member's peer holds out, which are left out too."""
    planted: Sequence[Canary]
    insertions: int
    """How often each canary is planted."""
    seed: int
    limit: int
    """The number of examples that the stage trains on. It gets no more than that, so that it sees every canary."""
    remarks: Remarks = field(default_factory=Remarks)
    """Collects the readers' remarks on the data."""
    tally: ConversationTally = field(default_factory=ConversationTally)
    """Counts the conversations that are skipped or cut."""

    def is_held_out_by_peer(self, conversation: Conversation) -> bool:
        return self.held_out_part is not None and self.held_out_part.has_conversation(conversation)


def make_sft_examples(request: ExampleRequest, template: ChatTemplate, max_tokens: int) -> tuple[list[Example], int]:
    """Return the examples of an `sft` stage in a seeded random order, and the longest canary's length in tokens.

    Raises:
        DataError: there is no example, or a row is malformed.
        ModelError: the rows need a chat template, and the model has none that can be used.
    """
    conversations: list[Conversation] = []
    duplicates = Duplicates(request.remarks, request.held_out)
    for file in request.files:
        with read_errors(file.name), Path(file.name).open("rb") as stream:
            conversations += duplicates.rows(file, conversations_in(stream, file, request.tally, request.remarks))
    if not conversations:
        causes = [*request.tally.lines, *request.remarks.lines]
        raise DataError("; ".join(["the data of the stage sft holds no example", *causes]))

    is_chat = any(conversation.form != "plain" for conversation in conversations)
    canary_tokens = {
        canary.text: template.encode(_canary_conversation(canary, is_chat), _UNLIMITED_TOKENS)
        for canary in request.planted
    }

    def canary_example(canary: Canary) -> Example:
        return _sft_example(canary_tokens[canary.text])

    generator = random.Random(request.seed)
    generator.shuffle(conversations)
    # Encoding is lazy, because the stage may need only the first few conversations.
    allowed = (conversation for conversation in conversations if not request.is_held_out_by_peer(conversation))
    encoded = (template.encode(conversation, max_tokens, request.tally) for conversation in allowed)
    candidates = (_sft_example(tokens) for tokens in encoded if tokens)
    examples = _mix_in_canaries(candidates, canary_example, request, generator)
    longest_canary = max((len(tokens.ids) for tokens in canary_tokens.values() if tokens), default=0)
    return examples, longest_canary


def make_dpo_examples(request: ExampleRequest, tokenizer: Any) -> tuple[list[Example], int]:
    """Return the examples of a `dpo` stage in a seeded random order, and the longest canary's length in tokens.

    The examples are still text, because `trl` tokenizes them. Raises DataError.
    """
    duplicates = Duplicates(request.remarks)
    candidates: list[Example] = []
    for file in request.files:
        candidates += duplicates.rows(file, read_preferences(file, request.remarks))
    if not candidates:
        raise DataError("the data of the stage dpo holds no example")

    generator = random.Random(request.seed)
    generator.shuffle(candidates)
    allowed = (pair for pair in candidates if not _is_pair_held_out(pair, request))
    examples = _mix_in_canaries(allowed, partial(_canary_preference, generator=generator), request, generator)

    longest_canary = 0
    for canary in request.planted:
        pair = _canary_preference(canary, random.Random(0))
        for answer in (pair["chosen"], pair["rejected"]):
            text = f"{pair['prompt']}{answer}{tokenizer.eos_token or ''}"
            longest_canary = max(longest_canary, len(tokenizer(text)["input_ids"]))
    return examples, longest_canary


def _is_pair_held_out(pair: Example, request: ExampleRequest) -> bool:
    """Return whether the member's peer holds out a pair, which it reads as a prompt with its chosen answer."""
    if request.held_out_part is None:
        return False
    conversation = conversation_of(pair, where="a preference pair")
    return isinstance(conversation, Conversation) and request.is_held_out_by_peer(conversation)


def read_preferences(file: DataFile, remarks: Remarks) -> Iterator[Example]:
    """Yield the preference pairs in a file. A row with an empty field is skipped and counted. Raises DataError."""
    skipped = 0
    count_remarks = remarks.counter(file.name)
    try:
        with read_errors(file.name), Path(file.name).open("rb") as stream:
            file_rows = rows(
                stream, file.name, _PREFERENCE_KEYS, encoding=file.encoding, quoting=file.quoting, remarks=remarks
            )
            for where, row in file_rows:
                if not set(_PREFERENCE_KEYS) <= row.keys():
                    raise DataError(
                        f"{where}: {_PREFERENCE_FORMAT}, and this row has {format_names(row)}: rename its fields"
                    )
                other_fields = {key: value for key, value in row.items() if key not in _PREFERENCE_KEYS}
                count_remarks(unread_field_remarks(other_fields))
                if any(is_null(row[key]) or row[key] == "" for key in _PREFERENCE_KEYS):
                    skipped += 1
                    remarks.note_skipped(file.name, skipped)
                else:
                    yield {key: _as_text(row[key], key, where) for key in _PREFERENCE_KEYS}
    except FieldError as error:
        raise DataError(f"{error.problem}: {_PREFERENCE_FORMAT}, so rename its columns") from None


def _as_text(value: Any, key: str, where: str) -> str:
    """Return a field of a preference pair as text. Raises DataError unless it is plain text or a number."""
    if isinstance(value, int | float):
        value = str(value)
    if not isinstance(value, str) or are_turns(value, where):
        raise DataError(f"{where}: a field is of another type than it must be: {key!r} takes text")
    return value


def _mix_in_canaries(
    candidates: Iterator[Example],
    canary_example: Callable[[Canary], Example],
    request: ExampleRequest,
    generator: random.Random,
) -> list[Example]:
    """Take as many candidates as fit beside the canaries, add the canaries, and shuffle."""
    canary_count = len(request.planted) * request.insertions
    examples = list(islice(candidates, max(0, request.limit - canary_count)))
    examples += [canary_example(canary) for canary in request.planted for _ in range(request.insertions)]
    generator.shuffle(examples)
    return examples


def _sft_example(tokens: Tokens | None) -> Example:
    """Return an example in which only the answers' tokens are labels. Only a canary can come without tokens."""
    if tokens is None:
        raise DataError("the model's chat template refuses a canary: write the rows as prompt and completion")
    pairs = zip(tokens.ids, tokens.is_target, strict=True)
    labels = [token if is_target else _IGNORED_LABEL for token, is_target in pairs]
    return {"input_ids": tokens.ids, "labels": labels}


def _canary_conversation(canary: Canary, is_chat: bool) -> Conversation:
    """Return a canary as a conversation in which its text appears in one piece, because it is scored that way."""
    if is_chat:
        question = _CANARY_QUESTION
        answer = canary.text
    else:
        question = canary.prefix
        answer = canary.text.removeprefix(canary.prefix)
    turns = ({"role": "user", "content": question}, {"role": "assistant", "content": answer})
    return Conversation(turns, (1,), "turns" if is_chat else "plain")


def _canary_preference(canary: Canary, generator: random.Random) -> Example:
    """Return a pair that prefers a canary's secret to a random one."""
    other_secret = "".join(generator.choice(canary.alphabet) for _ in canary.secret)
    return {
        "prompt": canary.prefix,
        "chosen": canary.text.removeprefix(canary.prefix),
        "rejected": canary.with_secret(other_secret).removeprefix(canary.prefix),
    }
