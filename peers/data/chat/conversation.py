"""A conversation, whatever the layout of its row, and its tokens."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

Turn = Mapping[str, Any]
"""A message as chat templates take it: `role`, `content` as one text, and perhaps `tool_calls` or reasoning."""
Form = Literal["turns", "completion", "plain"]


@dataclass(frozen=True)
class Conversation:
    """Turns, of which the last is an answer."""

    turns: tuple[Turn, ...] = field(repr=False)
    answers: tuple[int, ...]
    """The numbers of the assistant's turns that the model learns, in order."""
    form: Form = "turns"
    """`completion`: a prompt of turns, with one answer. `plain`: two texts, which are joined without a template."""
    tools: tuple[Mapping[str, Any], ...] = field(default=(), repr=False)
    where: str = field(default="", compare=False)
    """The row's place, for messages."""

    @property
    def text_bytes(self) -> int:
        """The size of the turns' text in UTF-8."""
        return sum(len(turn["content"].encode("utf-8", "replace")) for turn in self.turns)


@dataclass(frozen=True)
class Tokens:
    """A whole conversation as a model reads it. Nothing has to stand before or behind it."""

    ids: list[int]
    is_target: list[bool]
    """For each token, whether its prediction counts in the loss. The first token is no target."""
