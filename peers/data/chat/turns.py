"""A conversation and its tokens. Reads its turns in the spellings of OpenAI, ShareGPT and their tools.

An error names the turn and the cause, and never shows the content.
"""

import ast
import json
import math
import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, cast

from peers.data.formats.fields import Row, names_of
from peers.data.formats.json_rows import whole
from swarm.errors import DataError

Turn = Mapping[str, Any]
"""A message as chat templates take it: `role`, `content` as one text, and perhaps `tool_calls` or reasoning."""
Form = Literal["turns", "completion", "plain"]
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "bot", "chatbot", "model", "ai"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "function_response", "tool_response"), "tool"),
    **dict.fromkeys(("function_call", "tool_call"), "call"),
}
_ROLE_KEYS = ("role", "from", "speaker")
_CONTENT_KEYS = ("content", "value", "text", "parts")
_REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
_LIST_OF_OBJECTS = re.compile(r"\s*\[\s*\{")
_NUMPY_GAP = re.compile(r"\}\r?\n \{")
"""numpy prints an array of objects with line ends in place of commas, and `datasets` writes that into CSV."""
MOST_PYTHON_CHARACTERS = 2**20
"""Of a list in Python's spelling. Its parser takes a hundred times as much memory."""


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


def is_null(value: object) -> bool:
    """Whether a value is missing. pandas writes NaN for that."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def by_lower_name(row: Row) -> dict[str, Any]:
    """The fields under their names in lower case. Of two such names, the one in lower case counts."""
    return {name.strip().lower(): value for name, value in sorted(row.items(), key=lambda each: each[0].islower())}


def as_list(value: object) -> list[object] | None:
    """A list, also one that a table's cell holds as JSON or in Python's spelling. Else None."""
    value = _parsed(value) if isinstance(value, str) else value
    return cast(list[object], value) if isinstance(value, list) else None


def are_turns(value: object) -> bool:
    """Whether a value is a list that begins with a turn."""
    found = None if isinstance(value, str) and not _LIST_OF_OBJECTS.match(value) else as_list(value)
    first = _fields(found[0]) if found else None
    return first is not None and any(key in first for key in _ROLE_KEYS)


def turns_in(value: object, key: str, where: str) -> list[tuple[Turn, bool]]:
    """Each turn of a field, and whether the model learns it. Raises DataError."""
    found = as_list(value)
    if found is None:
        raise DataError(f'{where}: {key!r} is no list of turns such as [{{"role": "user", "content": "..."}}, ...]')
    return [_turn(each, f"{where}, turn {number} of {key!r}") for number, each in enumerate(found, 1)]


def tools_in(value: object) -> tuple[Mapping[str, Any], ...]:
    """The descriptions of a row's tools. A field of that name that holds no objects is something else."""
    tools = [cast(dict[str, Any], tool) for tool in as_list(value) or () if isinstance(tool, dict)]
    return tuple(tool if "type" in tool else {"type": "function", "function": tool} for tool in tools)


def _turn(value: object, where: str) -> tuple[Turn, bool]:
    fields = _fields(value)
    if fields is None:
        raise DataError(f"{where}: a turn is an object with role and content, or with from and value")
    said = next((fields[key] for key in _ROLE_KEYS if fields.get(key) is not None), None)
    if said is None or not any(key in fields for key in (*_CONTENT_KEYS, "tool_calls", "function_call")):
        raise DataError(f"{where}: a turn has role and content, or from and value; this one has {names_of(fields)}")
    role = _ROLES.get(said.strip().lower().replace("-", "_")) if isinstance(said, str) else None
    if role is None:  # the role is not shown: it may be a person's name
        raise DataError(f"{where}: an unknown role: call it system, user, assistant or tool")
    given = next((fields[key] for key in _CONTENT_KEYS if not is_null(fields.get(key))), "")
    is_data = role in ("tool", "call") and not isinstance(given, str | list)
    content = json.dumps(given, ensure_ascii=False, default=str) if is_data else _text(given, where)
    calls = fields.get("tool_calls") or fields.get("function_call")
    if role == "call":
        role, content, calls = "assistant", "", content
    turn: dict[str, Any] = {"role": role, "content": content}
    turn |= {key: fields[key] for key in ("name", "tool_call_id") if isinstance(fields.get(key), str)}
    if role != "assistant":
        return turn, False
    if calls:
        turn["tool_calls"] = _calls(calls, where)
    if reasoning := next((fields[key] for key in _REASONING_KEYS if isinstance(fields.get(key), str)), ""):
        turn |= {"reasoning_content": reasoning, "thinking": reasoning}  # templates read one or the other
    return turn, bool(content.strip() or calls) and fields.get("weight") != 0


def _text(content: object, where: str) -> str:
    """A turn's content as one text. Parts are joined as chat templates join them."""
    if isinstance(content, str):
        return content
    if not isinstance(content, list):
        raise DataError(f"{where}: the content is no text: put it in quotation marks")
    parts = [part if isinstance(part, str) else (_fields(part) or {}).get("text") for part in cast(list[Any], content)]
    if not all(isinstance(part, str) for part in parts):
        raise DataError(f"{where}: a part of the content is no text, but perhaps an image: leave such rows out")
    return "".join(cast(list[str], parts))


def _calls(value: object, where: str) -> list[dict[str, Any]]:
    """Tool calls as `transformers` has them: the arguments are an object, where OpenAI has JSON in a text."""
    value = _parsed(value) if isinstance(value, str) else value
    calls: list[dict[str, Any]] = []
    for each in cast(list[object], value) if isinstance(value, list) else [value]:
        call = _fields(each) or {}
        function = _fields(call.get("function")) or call
        arguments = function.get("arguments") or dict[str, Any]()
        arguments = _parsed(arguments) if isinstance(arguments, str) else arguments
        if not isinstance(function.get("name"), str) or not isinstance(arguments, dict):
            raise DataError(f"{where}: a tool call is an object with a name, and with an object as its arguments")
        named = {"id": call["id"]} if isinstance(call.get("id"), str) else {}
        calls.append({**named, "type": "function", "function": {"name": function["name"], "arguments": arguments}})
    return calls


def _fields(value: object) -> dict[str, Any] | None:
    return by_lower_name(cast(Row, value)) if isinstance(value, dict) else None


def _parsed(text: str) -> object:
    """The value that a text spells in JSON or as a Python literal; None if it spells none."""
    try:
        return whole(json.loads(text))
    except (ValueError, RecursionError):
        pass
    if len(text) > MOST_PYTHON_CHARACTERS:
        return None
    try:
        with warnings.catch_warnings(action="ignore"):  # a warning about an escape would show private text
            literal = ast.literal_eval(_NUMPY_GAP.sub("}, {", text.strip()))
        return whole(json.loads(json.dumps(literal)))
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        return None
