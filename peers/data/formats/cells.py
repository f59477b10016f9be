"""Reads the lists and objects that a cell spells as text: in JSON, or as Python and numpy print them.

CSV has no types, and an answer may look like a list. So a text stays a text in every format, until a reader that needs
a list or an object in that place calls `parse_structure`.
"""

import ast
import json
import re
import warnings
from typing import Any

from swarm.errors import DataError

MAX_DEPTH = 100
"""Of lists and objects within each other. Chat templates walk them by recursion."""
TOO_DEEP = f"nested too deeply: the limit is {MAX_DEPTH} levels"
MAX_PRINTED_VALUES = 2**18
"""In a cell in Python's spelling, which is slow to parse."""
_NESTING = frozenset({dict, list})
_HALF = re.compile(r"\\u[dD][89a-fA-F]")
_BEGINS = re.compile(r"\s*[\[{]")
_TOKEN = re.compile(
    r"""(?P<gap>[\s,:]*+)(?:(?P<text>'(?:[^'\\]++|\\.)*+'|"(?:[^"\\]++|\\.)*+")|dtype=[^)]*+"""
    r"|(?P<opens>[\[{(]|(?:array|list|np\.\w+)\()|(?P<closes>[]})])|(?P<word>[\w.+-]++))"
)
_WORDS = {"None": None, "nan": None, "True": True, "False": False, "np.True_": True, "np.False_": False}


def parse_structure(value: object, where: str) -> Any:
    """The list or object that a text spells; any other value as it is. Raises DataError beyond a limit."""
    if not isinstance(value, str) or not _BEGINS.match(value):
        return value
    try:
        try:
            return sanitize(json.loads(value), where, value)
        except ValueError:
            with warnings.catch_warnings(action="ignore"):  # a warning about an escape would show private text
                return sanitize(_printed(value.rstrip(), where), where, value)
    except (ValueError, SyntaxError):
        return value
    except RecursionError:
        raise DataError(f"{where}: {TOO_DEEP}") from None


def sanitize(value: Any, where: str, source: str = "") -> Any:
    """A value within the limit of depth, or DataError. Half characters that its `source` spells are replaced."""
    level: list[Any] = [value]
    for _ in range(MAX_DEPTH + 1):
        if _NESTING.isdisjoint(map(type, level)):
            return _whole(value) if source and _HALF.search(source) else value
        above, level = level, []
        for each in above:
            level += each.values() if type(each) is dict else each if type(each) is list else ()
    raise DataError(f"{where}: {TOO_DEEP}")


def _whole(value: Any) -> Any:
    if isinstance(value, str):
        return value if value.isascii() else value.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    if isinstance(value, dict):
        return {_whole(key): _whole(each) for key, each in value.items()}
    return [_whole(each) for each in value] if isinstance(value, list) else value


def _printed(text: str, where: str) -> object:
    """Python's own parser would not do: numpy leaves commas out, and writes `array(...)`. Raises ValueError."""
    stack: list[tuple[str, list[Any]]] = [("", [])]
    at, values, is_numpy = 0, 0, False
    while token := _TOKEN.match(text, at):
        at, values = token.end(), values + (not token["closes"])
        if values > MAX_PRINTED_VALUES:
            raise DataError(f"{where}: more than {MAX_PRINTED_VALUES:,} values in Python's spelling: write JSON")
        if token["opens"]:
            is_numpy |= token["gap"] == "\n "
            stack.append((token["opens"], []))
        elif token["closes"]:
            opening, items = stack.pop()
            if not stack:
                raise ValueError
            made = dict(zip(map(str, items[::2]), items[1::2], strict=True)) if opening == "{" else items
            stack[-1][1].extend([made] if len(opening) == 1 else items[:1])
        elif quoted := token["text"]:
            stack[-1][1].append(ast.literal_eval(quoted) if "\\" in quoted else quoted[1:-1])
        elif word := token["word"]:
            number = int if word.lstrip("-").isdigit() else float
            stack[-1][1].append(_WORDS[word] if word in _WORDS else number(word))
    if at < len(text):
        raise ValueError
    [(_, [found])] = stack
    if is_numpy and all(isinstance(each, dict) for each in found):
        for key in ("content", "value"):
            if str in json_types([each.get(key) for each in found]):
                found = [each | {key: json.loads(each.get(key) or "null")} for each in found]
    return found


def json_types(cells: list[Any]) -> set[type]:
    """The types in cells if all are JSON, else none. `datasets` writes a field of mixed types so, also its texts."""
    try:
        return {type(json.loads(cell)) for cell in cells if cell}
    except (ValueError, TypeError, RecursionError):
        return set()
