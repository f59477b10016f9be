"""Defines a conversation as it is read from a data file, and as the tokens that a model learns from.

A *turn* is one message, and an *answer* is a turn of the assistant that the model learns.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

Turn = Mapping[str, Any]
"""A message as chat templates take it: `role`, `content` as one text, and perhaps `tool_calls` or reasoning."""
Form = Literal["turns", "completion", "plain"]
"""The way in which a conversation is tokenized. See `Conversation.form`."""


@dataclass(frozen=True)
class Conversation:
    """A sequence of turns, of which the last is an answer to be learnt."""

    turns: tuple[Turn, ...] = field(repr=False)
    answers: tuple[int, ...]
    """The indices of the assistant's turns that the model learns, in order."""
    form: Form = "turns"
    """`completion` is a prompt of turns with one answer. `plain` is two texts, which are joined without a template."""
    tools: tuple[Mapping[str, Any], ...] = field(default=(), repr=False)
    where: str = field(default="", compare=False)
    """The location of the row, for messages."""
    file: str = field(default="", compare=False)

    @property
    def text_bytes(self) -> int:
        """The size of the turns' text in UTF-8."""
        return sum(len(turn["content"].encode("utf-8", "replace")) for turn in self.turns)


@dataclass(frozen=True)
class Tokens:
    """A whole conversation as a model reads it. It needs no further token before or after it."""

    ids: list[int]
    is_target: list[bool]
    """For each token, whether its prediction counts in the loss. The first token is never a target."""
