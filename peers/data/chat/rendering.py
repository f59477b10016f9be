"""Renders a chat template in the Jinja sandbox of `transformers`, with limits on its output and its loops.

The template may come from a stranger, and it sees private text. An error that it raises could therefore leak that text,
so we repeat the error's message only if it appears literally in the template's source.
"""

import operator
import re
import threading
from collections.abc import Mapping, Sequence, Sized
from dataclasses import dataclass
from typing import Any

from peers.data.chat.conversation import Turn
from swarm.errors import ModelError

MAX_ADDED_CHARACTERS = 2**20
"""The number of characters that a template may write beyond `_MAX_GROWTH` times the conversation's size."""
_MAX_GROWTH = 8
MAX_RANGE_STEPS = 2**21
"""The limit on the steps of all `range` loops in one rendering."""
_GENERATION_TAG = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_MAX_MESSAGE_CHARACTERS = 200
_TURN_OVERHEAD_CHARACTERS = 64
"""An allowance for the template's own text around each turn."""


class RefusedError(Exception):
    """The template fails on a particular conversation. The message reveals nothing of its content."""


@dataclass(frozen=True)
class Rendered:
    """The output of a chat template."""

    text: str
    generation_spans: list[tuple[int, int]]
    """The ranges of characters that were written inside `{% generation %}` tags."""


class Renderer:
    """A compiled chat template."""

    def __init__(self, template: str, variables: Mapping[str, str]) -> None:
        """Compile a template, which will see `variables` such as `eos_token`. Raises ModelError for invalid Jinja."""
        from jinja2 import TemplateSyntaxError
        from transformers.utils import chat_template_utils

        self.source = template
        self.has_generation_tags = bool(_GENERATION_TAG.search(template))
        self._variables = variables
        self._lock = threading.Lock()  # the environment has a single tracker for generation tags

        # The public functions of transformers return only whole texts, whatever their size, so we need the environment
        # itself. This private function creates a new one on every call.
        empty: Any = chat_template_utils._cached_compile_jinja_template("")  # pyright: ignore[reportPrivateUsage]
        self._sandbox = empty.environment
        self._sandbox.intercepted_binops = frozenset({"*", "**"})
        self._sandbox.binop_table |= {"*": _limited_multiply, "**": _refuse_power}

        try:
            self._template = self._sandbox.from_string(template)
        except (TemplateSyntaxError, SyntaxError, RecursionError, MemoryError) as error:
            line = f" in its line {error.lineno}" if isinstance(error, TemplateSyntaxError) else ""
            cause = str(error)[:_MAX_MESSAGE_CHARACTERS]
            raise ModelError(f"the chat template is no valid Jinja{line}: {cause!r}") from None

    def render(
        self, turns: Sequence[Turn], tools: Sequence[Mapping[str, Any]] = (), *, add_generation_prompt: bool = False
    ) -> Rendered:
        """Render the turns as text. With `add_generation_prompt`, the beginning of an answer follows them.

        Raises:
            RefusedError: the template fails on these turns.
            ModelError: the template exceeds a limit, or tries to leave the sandbox.
        """
        from jinja2.exceptions import SecurityError

        input_characters = sum(map(_turn_size, turns)) + len(repr(tools))
        characters_left = MAX_ADDED_CHARACTERS + _MAX_GROWTH * input_characters
        inputs = {
            "messages": list(turns),
            "tools": list(tools) or None,
            "documents": None,
            "range": _LimitedRange(),
            "add_generation_prompt": add_generation_prompt,
        }
        blocks: list[str] = []
        generation_spans: list[tuple[int, int]] = []
        try:
            with self._lock, self._sandbox.activate_tracker(blocks, generation_spans):
                for block in self._template.generate(**self._variables, **inputs):
                    characters_left -= len(block) + 1  # empty blocks count too
                    if characters_left < 0:
                        raise ModelError("the chat template writes far more text than the conversation has")
                    blocks.append(block)
        except ModelError:
            raise
        except (SecurityError, MemoryError, RecursionError) as error:
            raise ModelError(f"the chat template does what its sandbox forbids ({type(error).__name__})") from None
        except Exception as error:  # noqa: BLE001
            # A template is a program, and may raise anything. A message that is not in its source may hold user text.
            message = str(error)
            if message and message in self.source:
                raise RefusedError(message[:_MAX_MESSAGE_CHARACTERS]) from None
            raise RefusedError(type(error).__name__) from None
        return Rendered("".join(blocks), generation_spans)


class _LimitedRange:
    """Python's `range`, with one limit for the steps of all its calls together."""

    def __init__(self) -> None:
        self._steps_left = MAX_RANGE_STEPS

    def __call__(self, *bounds: int) -> range:
        steps = range(*bounds)
        self._steps_left -= len(steps) + 1
        if self._steps_left < 0:
            raise ModelError(f"the chat template loops more than {MAX_RANGE_STEPS:,} times")
        return steps


def _turn_size(turn: Turn) -> int:
    characters = sum(len(value if isinstance(value, str) else repr(value)) for value in turn.values())
    return _TURN_OVERHEAD_CHARACTERS + characters


def _limited_multiply(left: Any, right: Any) -> Any:
    """Multiply within a template, unless that would make a huge number, string or list."""
    sizes = [len(operand) if isinstance(operand, Sized) else operand for operand in (left, right)]
    if abs(sizes[0] * sizes[1]) > MAX_ADDED_CHARACTERS:
        raise ModelError(f"the chat template multiplies something beyond {MAX_ADDED_CHARACTERS:,}")
    return operator.mul(left, right)


def _refuse_power(_base: Any, _exponent: Any) -> Any:
    raise ModelError("the chat template computes a power, which no conversation needs")
