"""Renders a chat template in the Jinja sandbox of `transformers`, with limits.

The template may come from a stranger, and it sees private text. So its own words appear in a message only if they
stand in its source.
"""

import operator
import re
import threading
from collections.abc import Mapping, Sequence, Sized
from dataclasses import dataclass
from typing import Any

from peers.data.chat.turns import Turn
from swarm.errors import ModelError

MAX_ADDED_CHARACTERS = 2**20
"""A template may write so many, beyond `_GROWTH` times the conversation."""
_GROWTH = 8
MAX_RANGE_STEPS = 2**21
"""Steps of all `range` loops in one rendering."""
_MARKS = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_LONGEST_CAUSE = 200


class RefusedError(Exception):
    """The template fails on these turns. The message holds nothing of them."""


@dataclass(frozen=True)
class Rendered:
    text: str
    marked: list[tuple[int, int]]
    """The characters between the template's generation marks."""


class Renderer:
    """A compiled chat template."""

    def __init__(self, template: str, variables: Mapping[str, str]) -> None:
        """Raises ModelError if the template is no valid Jinja."""
        from jinja2 import TemplateSyntaxError
        from transformers.utils import chat_template_utils

        self.source = template
        self.has_marks = bool(_MARKS.search(template))
        self._variables = variables
        self._lock = threading.Lock()  # the tracker of generation marks belongs to the environment
        # The public functions return only whole texts, whatever their size. This gives a new environment each time.
        made: Any = chat_template_utils._cached_compile_jinja_template("")  # pyright: ignore[reportPrivateUsage]
        self._sandbox = made.environment
        self._sandbox.intercepted_binops = frozenset({"*", "**"})
        self._sandbox.binop_table |= {"*": _times, "**": _power}
        try:
            self._template = self._sandbox.from_string(template)
        except (TemplateSyntaxError, SyntaxError, RecursionError, MemoryError) as error:
            line = f" in its line {error.lineno}" if isinstance(error, TemplateSyntaxError) else ""
            raise ModelError(f"the chat template is no valid Jinja{line}: {str(error)[:_LONGEST_CAUSE]!r}") from None

    def render(self, turns: Sequence[Turn], tools: Sequence[Mapping[str, Any]] = (), *, asks: bool = False) -> Rendered:
        """The turns as text. With `asks`, the beginning of an answer follows them.

        Raises:
            RefusedError: the template fails on these turns.
            ModelError: the template passes a limit, or tries to leave the sandbox.
        """
        from jinja2.exceptions import SecurityError

        room = MAX_ADDED_CHARACTERS + _GROWTH * (sum(map(_size, turns)) + len(repr(tools)))
        given = {"messages": list(turns), "tools": list(tools) or None, "documents": None, "range": _Ranges()}
        blocks: list[str] = []
        marked: list[tuple[int, int]] = []
        try:
            with self._lock, self._sandbox.activate_tracker(blocks, marked):
                for block in self._template.generate(**self._variables, **given, add_generation_prompt=asks):
                    room -= len(block) + 1
                    if room < 0:
                        raise ModelError("the chat template writes far more text than the conversation has")
                    blocks.append(block)
        except ModelError:
            raise
        except (SecurityError, MemoryError, RecursionError) as error:
            raise ModelError(f"the chat template does what its sandbox forbids ({type(error).__name__})") from None
        except Exception as error:  # noqa: BLE001
            # a template is a program, and may raise anything
            is_own = str(error) != "" and str(error) in self.source
            raise RefusedError(str(error)[:_LONGEST_CAUSE] if is_own else type(error).__name__) from None
        return Rendered("".join(blocks), marked)


class _Ranges:
    """Python's `range`, with a limit on all its uses together."""

    def __init__(self) -> None:
        self._left = MAX_RANGE_STEPS

    def __call__(self, *bounds: int) -> range:
        made = range(*bounds)
        self._left -= len(made) + 1
        if self._left < 0:
            raise ModelError(f"the chat template loops more than {MAX_RANGE_STEPS:,} times")
        return made


def _size(turn: Turn) -> int:
    """A turn's characters, and some for the template's own words around it."""
    return 64 + sum(len(value if isinstance(value, str) else repr(value)) for value in turn.values())


def _times(left: Any, right: Any) -> Any:
    sizes = [len(each) if isinstance(each, Sized) else each for each in (left, right)]
    if abs(sizes[0] * sizes[1]) > MAX_ADDED_CHARACTERS:
        raise ModelError(f"the chat template multiplies something beyond {MAX_ADDED_CHARACTERS:,}")
    return operator.mul(left, right)


def _power(_base: Any, _exponent: Any) -> Any:
    raise ModelError("the chat template computes a power, which no conversation needs")
