"""Finds the spelling of tool calls that a chat template knows."""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from peers.data.chat.conversation import Turn
from peers.data.chat.rendering import RefusedError, Renderer

_NAME = "a_function_to_look_for"
_CALL = {"id": "123456789", "type": "function", "function": {"name": _NAME, "arguments": {"a": 1}}}
"""Mistral's templates want an id of nine characters."""


@dataclass(frozen=True)
class Calling:
    """DeepSeek's templates want OpenAI's spelling, and most others that of `transformers`."""

    no_content: str | None
    """The content of a turn that holds only calls."""
    as_json: bool
    """Whether the arguments are JSON in a text."""

    def spelled(self, turns: Sequence[Turn]) -> list[Turn]:
        return [self._turn(turn) if "tool_calls" in turn else turn for turn in turns]

    def _turn(self, turn: Turn) -> Turn:
        calls = [self._call(call) for call in turn["tool_calls"]] if self.as_json else turn["tool_calls"]
        return {**turn, "content": turn["content"] or self.no_content, "tool_calls": calls}

    def _call(self, call: dict[str, Any]) -> dict[str, Any]:
        arguments = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        return {**call, "function": {**call["function"], "arguments": arguments}}


def calling_of(renderer: Renderer) -> Calling | None:
    """None if the template leaves calls out or fails on them. Raises ModelError for a template beyond its limits."""
    turns = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "", "tool_calls": [_CALL]}]
    for calling in (Calling(no_content, as_json) for no_content in ("", None) for as_json in (False, True)):
        with suppress(RefusedError):
            if _NAME in renderer.render(calling.spelled(turns)).text:
                return calling
    return None
