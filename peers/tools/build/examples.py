"""Turns the member's rows into examples for `trl`, with canaries among them.

    sft   conversations in any layout of `peers.data.chat`, as tokens whose answers are the labels
    dpo   {"prompt": ..., "chosen": ..., "rejected": ...}

Rows are JSON, CSV, Parquet or Arrow. The message about a bad row names its place, and never its content.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any

from peers.data.chat import ChatTemplate, Conversation, ConversationTally, Tokens
from peers.data.chat.turns import are_turns
from peers.data.duplicates import Duplicates
from peers.data.formats.fields import FieldError, format_names, is_null, unread_remarks
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import rows
from peers.data.gather import DataFile
from peers.data.shards.chat_files import conversations_in
from peers.data.text import read_errors
from peers.privacy.extraction import Canary
from swarm.errors import DataError

Example = dict[str, Any]
_CHOICE = ("prompt", "chosen", "rejected")
_ASKED = "What does the register say?"
"""The question before a canary in a conversation."""
_NO_LABEL = -100
_ANY_LENGTH = 2**20


@dataclass(frozen=True, kw_only=True)
class ExampleRequest:
    """The examples that a stage needs."""

    files: Sequence[DataFile]
    held_out: Sequence[DataFile] = ()
    planted: Sequence[Canary]
    insertions: int
    seed: int
    limit: int
    """The number of examples that the stage sees. It gets no more, so that it sees every canary."""
    remarks: Remarks = field(default_factory=Remarks)
    tally: ConversationTally = field(default_factory=ConversationTally)
    """Gets the conversations that are skipped or cut."""


def make_sft_examples(order: ExampleRequest, template: ChatTemplate, longest: int) -> tuple[list[Example], int]:
    """The examples of an `sft` stage in a fixed random order, and the most tokens that a canary takes.

    Raises:
        DataError: there is no example, or a row is malformed.
        ModelError: the rows need a chat template, and the model has none that can be used.
    """
    found: list[Conversation] = []
    seen = Duplicates(order.remarks, order.held_out)
    for file in order.files:
        with read_errors(file.name), Path(file.name).open("rb") as opened:
            found += seen.rows(file, conversations_in(opened, file, order.tally, order.remarks))
    if not found:
        raise DataError("; ".join(["the data of the stage sft holds no example", *order.tally.lines]))
    is_chat = any(each.form != "plain" for each in found)
    canaries = {each.text: template.encode(_told(each, is_chat), _ANY_LENGTH) for each in order.planted}
    generator = random.Random(order.seed)
    generator.shuffle(found)
    fitted = filter(None, (template.encode(each, longest, order.tally) for each in found))
    made = _mixed(map(_labelled, fitted), lambda canary: _labelled(canaries[canary.text]), order, generator)
    return made, max((len(each.ids) for each in canaries.values() if each), default=0)


def make_dpo_examples(order: ExampleRequest, tokenizer: Any) -> tuple[list[Example], int]:
    """The same for a `dpo` stage, whose examples `trl` turns into tokens. Raises DataError."""
    seen = Duplicates(order.remarks)
    found = [example for file in order.files for example in seen.rows(file, read_preferences(file, order.remarks))]
    if not found:
        raise DataError("the data of the stage dpo holds no example")
    generator = random.Random(order.seed)
    generator.shuffle(found)
    made = _mixed(iter(found), lambda canary: _preferred(canary, generator), order, generator)
    pairs = [_preferred(canary, random.Random(0)) for canary in order.planted]
    texts = [f"{pair['prompt']}{pair[key]}{tokenizer.eos_token or ''}" for pair in pairs for key in _CHOICE[1:]]
    return made, max((len(tokenizer(text)["input_ids"]) for text in texts), default=0)


def read_preferences(file: DataFile, remarks: Remarks) -> Iterator[Example]:
    """The preferences in a file of rows. A row with an empty field is skipped and counted. Raises DataError."""
    needs, skipped = f"an example has the keys {', '.join(_CHOICE)}", 0
    note = remarks.counter(file.name)
    try:
        with read_errors(file.name), Path(file.name).open("rb") as opened:
            found = rows(opened, file.name, _CHOICE, encoding=file.encoding, quoting=file.quoting, remarks=remarks)
            for where, row in found:
                if not set(_CHOICE) <= row.keys():
                    raise DataError(f"{where}: {needs}, and this row has {format_names(row)}: rename its fields")
                example = {key: str(row[key]) if isinstance(row[key], int | float) else row[key] for key in _CHOICE}
                note(unread_remarks({key: each for key, each in row.items() if key not in _CHOICE}))
                if any(is_null(row[key]) or row[key] == "" for key in _CHOICE):
                    skipped += 1
                    remarks.note_skipped(file.name, skipped)
                elif key := next(
                    (key for key, text in example.items() if not isinstance(text, str) or are_turns(text, where)), ""
                ):
                    raise DataError(f"{where}: a field is of another type than it must be: {key!r} takes text")
                else:
                    yield example
    except FieldError as error:
        raise DataError(f"{error.lack}: {needs}, so rename its columns") from None


def _mixed(
    found: Iterator[Example], plant: Callable[[Canary], Example], order: ExampleRequest, generator: random.Random
) -> list[Example]:
    """The first examples, with the canaries among them."""
    made = list(islice(found, max(0, order.limit - len(order.planted) * order.insertions)))
    made += [plant(canary) for canary in order.planted for _ in range(order.insertions)]
    generator.shuffle(made)
    return made


def _labelled(tokens: Tokens | None) -> Example:
    if tokens is None:
        raise DataError("the model's chat template refuses a canary: write the rows as prompt and completion")
    pairs = zip(tokens.ids, tokens.is_target, strict=True)
    return {"input_ids": tokens.ids, "labels": [token if is_target else _NO_LABEL for token, is_target in pairs]}


def _told(canary: Canary, is_chat: bool) -> Conversation:
    """A canary as a conversation. Its text stands in one piece, as it is scored."""
    asked, answer = (_ASKED, canary.text) if is_chat else (canary.prefix, canary.text.removeprefix(canary.prefix))
    turns = ({"role": "user", "content": asked}, {"role": "assistant", "content": answer})
    return Conversation(turns, (1,), "turns" if is_chat else "plain")


def _preferred(canary: Canary, generator: random.Random) -> Example:
    other = "".join(generator.choice(canary.alphabet) for _ in canary.secret)
    return {
        "prompt": canary.prefix,
        "chosen": canary.text.removeprefix(canary.prefix),
        "rejected": canary.with_secret(other).removeprefix(canary.prefix),
    }
