"""Finds what a model would not learn as a row has it: what its chat template leaves out, and spelled special tokens."""

import re
from collections.abc import Iterator
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from peers.data.chat.controls import pattern_of
from peers.data.chat.rendering import RefusedError
from peers.data.chat.template import MAX_ANSWERS, ChatTemplate
from peers.data.chat.turns import Conversation, Form, Turn, reasoning_fields
from peers.data.formats.remarks import Remark
from peers.data.shards.vocabulary import read_vocabulary
from swarm.errors import ModelError

_SPELLED = Remark(
    "rows that spell the model's special tokens, which are learnt as letters",
    "give rows that are already in a chat template as `messages`, and leave the end of text out",
)
_REMEDY = "move that into the text of the turns, or take a template that has a place for it"
_CONTENTS = {"system": "system prompts", "tool": "tool results", "user": "questions", "assistant": "answers"}


class _Shape(NamedTuple):
    """All of a turn that usually decides what a template does with it."""

    role: str
    keys: tuple[str, ...]
    """Those with content."""
    calls: int
    thinks: bool
    """Whether the content has reasoning in it."""


class ModelCheck:
    """The `check` of `Remarks`. It reads the tokenizer only once a row needs it, and may then raise ModelError."""

    def __init__(self, folder: Path | None) -> None:
        """`folder` has the tokenizer; None where tokens are bytes."""
        self._folder = folder
        self._lost = lru_cache(1024)(self._probe)

    @cached_property
    def template(self) -> ChatTemplate:
        return ChatTemplate(self._folder)

    @cached_property
    def _special(self) -> tuple[re.Pattern[str], str, str]:
        """Matches special tokens; and the two that begin and end a text."""
        if self._folder is None:
            return re.compile(r"\A(?!)"), "", ""
        words, end = read_vocabulary(self._folder)
        known = words.tokenizer.get_added_tokens_decoder()
        added = {token: each.content for token, each in known.items() if each.special or token == end}
        strings = [text for token, text in added.items() if token != words.unknown and text.strip()]
        return pattern_of(strings), "" if words.bos is None else added.get(words.bos, ""), added.get(end, "")

    def __call__(self, row: str | Conversation) -> Iterator[Remark]:
        special, first, last = self._special
        if isinstance(row, str):
            yield from [_SPELLED] if special.search(row) else []
            return
        text = "\n".join(turn["content"] for turn in row.turns)
        yield from self(text.removeprefix(first).removesuffix(last) if row.form == "plain" else text)
        answers = row.answers[:MAX_ANSWERS]
        shapes = tuple(
            _Shape(
                turn["role"],
                tuple(filter(turn.get, turn)),
                len(turn.get("tool_calls", ())),
                "</think>" in turn["content"],
            )
            for turn in row.turns[: answers[-1] + 1]
        )
        if row.form != "plain":
            yield from self._lost(shapes, answers, row.form, bool(row.tools))

    def _probe(self, shapes: tuple[_Shape, ...], answers: tuple[int, ...], form: Form, has_tools: bool) -> list[Remark]:
        """Renders a conversation of this shape with a unique word in each place.

        The real texts would not do: an answer often repeats a tool's result.
        """
        places: dict[str, str] = {}

        def word(place: str) -> str:
            places[made := f"zq{len(places)}qz"] = place
            return made

        turns: list[Turn] = []
        ids: list[str] = []
        for role, keys, calls, thinks in shapes:
            content = word("text beside tool calls" if calls else _CONTENTS[role]) if "content" in keys else ""
            inline = f"<think>{word('reasoning')}</think>" if thinks else ""
            turn: dict[str, Any] = {"role": role, "content": inline + content}
            turn |= reasoning_fields(word("reasoning")) if "thinking" in keys else {}
            turn |= {"name": "a" if role == "tool" else word("names of speakers")} if "name" in keys else {}
            turn |= {"tool_call_id": ids.pop(0) if ids else "0" * 9} if "tool_call_id" in keys else {}
            for _ in range(calls):
                ids.append(f"{len(places):09}")  # Mistral's templates want nine characters
                function = {"name": word("tool calls"), "arguments": {"a": word("tool calls")}}
                turn.setdefault("tool_calls", []).append({"id": ids[-1], "type": "function", "function": function})
            turns.append(turn)
        parameters = {"type": "object", "properties": {"a": {"type": "string", "description": "a"}}, "required": ["a"]}
        tool = {"name": has_tools and word("descriptions of tools"), "description": "a", "parameters": parameters}
        tools = ({"type": "function", "function": tool},) if has_tools else ()
        try:
            kept = set(re.findall(r"zq\d+qz", self.template.text_of(Conversation(tuple(turns), answers, form, tools))))
        except (RefusedError, ModelError):
            return []  # encoding the conversation says so
        lost = dict.fromkeys(place for each, place in places.items() if each not in kept)
        return [Remark(f"conversations whose {place} the chat template leaves out", _REMEDY) for place in lost]
