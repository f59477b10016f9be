"""Parses the lists and objects that a table's cell spells as text, either in JSON or as Python and numpy print them.

CSV has no types, and an answer may happen to look like a list. Text therefore stays text in every format, until a
reader that needs a list or an object in that place calls `parse_structure`.
"""

import ast
import json
import re
import warnings
from typing import Any

from swarm.errors import DataError

MAX_DEPTH = 100
"""The limit on nested lists and objects, because chat templates walk them recursively."""
TOO_DEEP = f"nested too deeply: the limit is {MAX_DEPTH} levels"
MAX_PRINTED_VALUES = 2**18
"""The limit on the values in a cell that was printed by Python, because those are slow to parse."""
_CONTAINER_TYPES = frozenset({dict, list})
_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")
_OPENING_BRACKET = re.compile(r"\s*[\[{]")
_TOKEN = re.compile(
    r"""(?P<gap>[\s,:]*+)(?:(?P<text>'(?:[^'\\]++|\\.)*+'|"(?:[^"\\]++|\\.)*+")|dtype=[^)]*+"""
    r"|(?P<opens>[\[{(]|(?:array|list|np\.\w+)\()|(?P<closes>[]})])|(?P<word>[\w.+-]++))"
)
"""One token of a printed value after its separators: a string, a dtype to ignore, a bracket, or a number or name."""
_CONSTANTS = {"None": None, "nan": None, "True": True, "False": False, "np.True_": True, "np.False_": False}


def parse_structure(value: object, where: str) -> Any:
    """Return the list or object that a string spells, and any other value unchanged.

    Raises:
        DataError: the structure is too deep or too large. The message begins with the location `where`.
    """
    if not isinstance(value, str) or not _OPENING_BRACKET.match(value):
        return value
    try:
        try:
            return sanitize(json.loads(value), where, value)
        except ValueError:
            with warnings.catch_warnings(action="ignore"):  # a warning about an escape would show private text
                return sanitize(_parse_printed(value.rstrip(), where), where, value)
    except ValueError, SyntaxError:
        return value
    except RecursionError:
        raise DataError(f"{where}: {TOO_DEEP}") from None


def sanitize(value: Any, where: str, source: str = "") -> Any:
    """Check a parsed value's depth, and return it with any lone surrogates replaced.

    Args:
        source: the text that the value was parsed from. Surrogates are only looked for if it has an escape for one.

    Raises:
        DataError: the value is nested more than `MAX_DEPTH` levels deep.
    """
    # Walk down one level of nesting at a time, until a level has no more lists or objects.
    level: list[Any] = [value]
    for _ in range(MAX_DEPTH + 1):
        if _CONTAINER_TYPES.isdisjoint(map(type, level)):
            if source and _SURROGATE_ESCAPE.search(source):
                return _replace_lone_surrogates(value)
            return value

        children: list[Any] = []
        for item in level:
            if type(item) is dict:
                children += item.values()
            elif type(item) is list:
                children += item
        level = children
    raise DataError(f"{where}: {TOO_DEEP}")


def _replace_lone_surrogates(value: Any) -> Any:
    if isinstance(value, str):
        return value if value.isascii() else value.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    if isinstance(value, dict):
        return {_replace_lone_surrogates(key): _replace_lone_surrogates(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_replace_lone_surrogates(item) for item in value]
    return value


def _parse_printed(text: str, where: str) -> object:
    """Parse a list or dictionary as Python or numpy prints it. Raises ValueError if the text is something else.

    Python's own parser would not do, because numpy leaves out commas and writes `array(...)`.
    """
    stack: list[tuple[str, list[Any]]] = [("", [])]  # each open bracket, with the items read inside it so far
    offset = 0
    value_count = 0
    is_numpy = False
    while token := _TOKEN.match(text, offset):
        offset = token.end()
        if not token["closes"]:
            value_count += 1
        if value_count > MAX_PRINTED_VALUES:
            raise DataError(f"{where}: more than {MAX_PRINTED_VALUES:,} values in Python's spelling: write JSON")

        _, items = stack[-1]
        if token["opens"]:
            is_numpy |= token["gap"] == "\n "  # numpy separates an array's objects like this
            stack.append((token["opens"], []))
        elif token["closes"]:
            _close_bracket(stack)
        elif token["text"]:
            quoted = token["text"]
            items.append(ast.literal_eval(quoted) if "\\" in quoted else quoted[1:-1])
        elif token["word"]:
            items.append(_parse_word(token["word"]))
    if offset < len(text):
        raise ValueError

    [(_, [value])] = stack  # raises ValueError unless all brackets are closed around a single value
    if is_numpy and all(isinstance(item, dict) for item in value):
        return _decode_json_contents(value)
    return value


def _close_bracket(stack: list[tuple[str, list[Any]]]) -> None:
    """Turn the innermost open bracket into an item of the enclosing one. Raises ValueError if none is open."""
    opening, items = stack.pop()
    if not stack:
        raise ValueError
    _, outer_items = stack[-1]
    if opening == "{":
        outer_items.append(dict(zip(map(str, items[::2]), items[1::2], strict=True)))
    elif opening in ("[", "("):
        outer_items.append(items)
    else:  # a call such as `array(...)` stands for its first argument
        outer_items.extend(items[:1])


def _parse_word(word: str) -> object:
    if word in _CONSTANTS:
        return _CONSTANTS[word]
    return int(word) if word.lstrip("-").isdigit() else float(word)


def _decode_json_contents(turns: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Decode the turns' contents if all of them are stored as JSON. See `json_types`."""
    for key in ("content", "value"):
        if str in json_types([turn.get(key) for turn in turns]):
            turns = [turn | {key: json.loads(turn.get(key) or "null")} for turn in turns]
    return turns


def json_types(cells: list[Any]) -> set[type]:
    """Return the types of the cells' values if all cells are JSON, and otherwise an empty set.

    The `datasets` library writes every value of a field with mixed types as JSON, including the strings.
    """
    try:
        return {type(json.loads(cell)) for cell in cells if cell}
    except ValueError, TypeError, RecursionError:
        return set()
