"""Warns about content of a row that a particular model would not learn as it is written.

There are two cases. The row may spell a special token, which is then learnt as ordinary letters. Or the model's chat
template may silently leave out a part of the conversation, such as its system prompt or its reasoning.
"""

import re
from collections.abc import Iterator
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from peers.data.chat.controls import pattern_of
from peers.data.chat.conversation import Conversation, Form, Turn
from peers.data.chat.rendering import RefusedError
from peers.data.chat.template import MAX_ANSWERS, ChatTemplate
from peers.data.chat.turns import reasoning_fields
from peers.data.shards.vocabulary import read_vocabulary
from peers.documents.remarks import Remark
from swarm.errors import ModelError

_SPELLED = Remark(
    "rows that spell the model's special tokens, which are learnt as letters",
    "give rows that are already in a chat template as `messages`, and leave the end of text out",
)
_REMEDY = "move that into the text of the turns, or take a template that has a place for it"
_CONTENT_NAMES = {"system": "system prompts", "tool": "tool results", "user": "questions", "assistant": "answers"}
_MARKER = re.compile(r"zq\d+qz")


class _TurnShape(NamedTuple):
    """The features of a turn that usually decide what a template does with it."""

    role: str
    keys: tuple[str, ...]
    """The turn's keys whose values are not empty."""
    calls: int
    has_inline_reasoning: bool


class _Markers:
    """A source of unique words to put into a test conversation, to see which of them survive rendering."""

    def __init__(self) -> None:
        self.descriptions: dict[str, str] = {}
        """For each marker, the part of the conversation that it stands for."""

    def new(self, description: str) -> str:
        marker = f"zq{len(self.descriptions)}qz"
        self.descriptions[marker] = description
        return marker


class ModelCheck:
    """A callable that yields the remarks on one row, for use as the `check` of `Remarks`.

    It loads the tokenizer only when the first row needs it, and may then raise ModelError.
    """

    def __init__(self, folder: Path | None) -> None:
        """Check against the tokenizer in `folder`, which is None if tokens are bytes."""
        self._folder = folder
        self._cached_probe = lru_cache(1024)(self._probe)

    @cached_property
    def template(self) -> ChatTemplate:
        """The model's chat template."""
        return ChatTemplate(self._folder)

    @cached_property
    def _special_tokens(self) -> tuple[re.Pattern[str], str, str]:
        """A pattern that matches the special tokens, and the strings of the BOS and EOS tokens."""
        if self._folder is None:
            matches_nothing = re.compile(r"\A(?!)")
            return matches_nothing, "", ""

        tokenizer, boundary = read_vocabulary(self._folder)
        added = tokenizer.tokenizer.get_added_tokens_decoder()
        special = {token: entry.content for token, entry in added.items() if entry.special or token == boundary}
        strings = [text for token, text in special.items() if token != tokenizer.unknown and text.strip()]
        bos = "" if tokenizer.bos is None else special.get(tokenizer.bos, "")
        return pattern_of(strings), bos, special.get(boundary, "")

    def __call__(self, row: str | Conversation) -> Iterator[Remark]:
        special, bos, eos = self._special_tokens
        if isinstance(row, str):
            if special.search(row):
                yield _SPELLED
            return

        text = "\n".join(turn["content"] for turn in row.turns)
        if row.form == "plain":
            # No template is used, and encoding recognises a BOS or EOS that the row spells at its ends.
            yield from self(text.removeprefix(bos).removesuffix(eos))
            return

        yield from self(text)
        answers = row.answers[:MAX_ANSWERS]
        shapes = tuple(map(_shape_of, row.turns[: answers[-1] + 1]))
        yield from self._cached_probe(shapes, answers, row.form, bool(row.tools))

    def _probe(
        self, shapes: tuple[_TurnShape, ...], answers: tuple[int, ...], form: Form, has_tools: bool
    ) -> list[Remark]:
        """Render a conversation of this shape with a marker in each part, and return a remark for each lost part.

        The real texts would not do, because an answer often repeats a tool's result.
        """
        markers = _Markers()
        turns = _marked_turns(shapes, markers)
        tools = (_marked_tool(markers),) if has_tools else ()
        try:
            text = self.template.text_of(Conversation(turns, answers, form, tools))
        except RefusedError, ModelError:
            return []  # encoding the conversation reports this

        surviving = set(_MARKER.findall(text))
        lost_parts = dict.fromkeys(part for marker, part in markers.descriptions.items() if marker not in surviving)
        return [Remark(f"conversations whose {part} the chat template leaves out", _REMEDY) for part in lost_parts]


def _shape_of(turn: Turn) -> _TurnShape:
    return _TurnShape(
        role=turn["role"],
        keys=tuple(key for key, value in turn.items() if value),
        calls=len(turn.get("tool_calls", ())),
        has_inline_reasoning="</think>" in turn["content"],
    )


def _marked_turns(shapes: tuple[_TurnShape, ...], markers: _Markers) -> tuple[Turn, ...]:
    """Build turns of the given shapes, with a new marker in place of every text."""
    turns: list[Turn] = []
    open_call_ids: list[str] = []
    for shape in shapes:
        content = ""
        if "content" in shape.keys:
            content = markers.new("text beside tool calls" if shape.calls else _CONTENT_NAMES[shape.role])
        if shape.has_inline_reasoning:
            content = f"<think>{markers.new('reasoning')}</think>{content}"

        turn: dict[str, Any] = {"role": shape.role, "content": content}
        if "thinking" in shape.keys:
            turn |= reasoning_fields(markers.new("reasoning"))
        if "name" in shape.keys:
            turn["name"] = "a" if shape.role == "tool" else markers.new("names of speakers")
        if "tool_call_id" in shape.keys:
            turn["tool_call_id"] = open_call_ids.pop(0) if open_call_ids else "0" * 9
        for _ in range(shape.calls):
            call_id = f"{len(markers.descriptions):09}"  # Mistral's templates want nine characters
            open_call_ids.append(call_id)
            function = {"name": markers.new("tool calls"), "arguments": {"a": markers.new("tool calls")}}
            turn.setdefault("tool_calls", []).append({"id": call_id, "type": "function", "function": function})
        turns.append(turn)
    return tuple(turns)


def _marked_tool(markers: _Markers) -> dict[str, Any]:
    parameters = {"type": "object", "properties": {"a": {"type": "string", "description": "a"}}, "required": ["a"]}
    function = {"name": markers.new("descriptions of tools"), "description": "a", "parameters": parameters}
    return {"type": "function", "function": function}
