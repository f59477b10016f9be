"""Reads the conversations in a file of rows, in these layouts:

    prompt, completion            two texts, or two lists of turns
    messages                      [{"role": ..., "content": ...}, ...]
    conversations                 [{"from": ..., "value": ...}, ...], as in ShareGPT
    instruction, input, output    as in Alpaca; `input` may be missing

`system` and `tools` may stand beside each but two texts.
If a row has several layouts, the first that is not null counts.

The first row tells such a file from one of text. A row with text under the policy's `field` is text, whatever else it
holds.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Any, BinaryIO, cast

from peers.data.chat.tally import Cause, Tally
from peers.data.chat.turns import (
    Conversation,
    Form,
    Turn,
    are_turns,
    as_list,
    by_lower_name,
    is_null,
    tools_in,
    turns_in,
)
from peers.data.formats.fields import TURN_FIELDS, FieldError, Row, names_of, value_at
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import TEXT_FIELD, rows
from swarm.errors import DataError
from swarm.sovereignty.files.formats import Kind, format_of
from swarm.sovereignty.policy import Quoting

MESSAGES = "messages"
_PAIRS = (("prompt", "completion"), ("prompt", "response"))
_INSTRUCTED = (("instruction", "output"), ("instruction", "response"))
_LAYOUTS = (_PAIRS[0], *((key,) for key in TURN_FIELDS), *_INSTRUCTED, _PAIRS[1])
_INPUTS = ("input", "context")
COLUMNS = frozenset({*(key for keys in _LAYOUTS for key in keys), *_INPUTS, "system", "history", "tools"})
"""All fields that a layout reads."""
NEEDS = "a conversation has the fields messages, or conversations, or prompt and completion, or instruction and output"
_Marked = list[tuple[Turn, bool]]
"""Turns, and whether the model learns each."""


def holds_conversations(
    file: BinaryIO, name: str, *, field: str = TEXT_FIELD, encoding: str = "", quoting: Quoting = "auto"
) -> bool:
    """Whether a file's first row is a conversation. The file is at its beginning, before and after.

    A file that cannot be read holds none: `documents` then names the cause. The arguments are those of `documents`.
    """

    row = _first(file, name, (field,), encoding, quoting)
    value = value_at(row or {}, field)
    if isinstance(value, str) or (is_null(value) and field != MESSAGES):
        return False
    if are_turns(value) or field not in (TEXT_FIELD, MESSAGES):
        return are_turns(value)
    other = _first(file, name, COLUMNS, encoding, quoting)
    is_only_header = row is None and other == {}
    return is_only_header or has_layout(other or {})


def _first(file: BinaryIO, name: str, wanted: Collection[str], encoding: str, quoting: Quoting) -> Row | None:
    """The first row; empty if there is none, and None if it cannot be read."""
    try:
        return next((row for _, row in rows(file, name, wanted, encoding=encoding, quoting=quoting)), {})
    except DataError:
        return None
    finally:
        file.seek(0)


def conversations(
    file: BinaryIO,
    name: str,
    *,
    field: str = TEXT_FIELD,
    encoding: str = "",
    quoting: Quoting = "auto",
    tally: Tally | None = None,
    remarks: Remarks | None = None,
) -> Iterator[Conversation]:
    """The conversations in an open file, in order. The other arguments are those of `documents`.

    Args:
        tally: gets the rows that are skipped.

    Raises:
        DataError: the file cannot be read, or a row is malformed; the message names the place.
    """
    form = format_of(name)
    has_columns = form is not None and form.kind in (Kind.PARQUET, Kind.ARROW)
    wanted = COLUMNS if field == TEXT_FIELD and not has_columns else COLUMNS | {field}
    try:
        for where, row in rows(file, name, wanted, encoding=encoding, quoting=quoting, remarks=remarks):
            found = conversation_of(_without_filling(row) if has_columns else row, where, field)
            if not isinstance(found, Cause):
                yield found
            elif tally is not None:
                tally.add(found, where)
    except FieldError as error:
        raise DataError(f"{error.lack}: {NEEDS}, so rename its columns") from None


def _without_filling(value: Any, depth: int = 0) -> Any:
    """Arrow gives all objects of a column the same keys, so a tool call gets null for the other tools' arguments."""
    if isinstance(value, list):
        return [_without_filling(each, depth) for each in cast(list[Any], value)]
    if not isinstance(value, dict):
        return value
    kept = {key: each for key, each in cast(Row, value).items() if each is not None or depth < 2}
    return {key: _without_filling(each, depth + 1) for key, each in kept.items()}


def has_layout(row: Row) -> bool:
    """Whether a row has the fields of a layout."""
    fields = by_lower_name(row)
    return any(set(keys) <= fields.keys() for keys in _LAYOUTS)


def conversation_of(row: Row, where: str, field: str = "") -> Conversation | Cause:
    """The conversation in a row, or the cause to skip the row.

    Args:
        where: the row's place, for messages.
        field: the field with the turns, if it has a name of its own.

    Raises:
        DataError: the row has no layout, or a field or a turn is malformed.
    """
    fields = by_lower_name(row)
    named = value_at(row, field)
    if are_turns(named):
        return _made(turns_in(named, field, where), "turns", fields, where)
    layouts = [keys for keys in _LAYOUTS if set(keys) <= fields.keys()]
    if not layouts and not _is_empty(named):
        raise DataError(f"{where}: {NEEDS}, and this row has {names_of(row)}: rename its fields")
    keys = next((keys for keys in layouts if not any(_is_empty(fields[key]) for key in keys)), None)
    if keys is None:
        is_asked = any(not _is_empty(fields[keys[0]]) for keys in layouts)
        return Cause.NO_ANSWER if is_asked else Cause.EMPTY
    if keys in _PAIRS:
        return _completed(fields, keys[-1], where)
    turns = _instructed(fields, keys[-1], where) if keys in _INSTRUCTED else turns_in(fields[keys[0]], keys[0], where)
    return _made(turns, "turns", fields, where)


def _is_empty(value: object) -> bool:
    return is_null(value) or value in ("", "[]", [])


def _completed(fields: Row, key: str, where: str) -> Conversation | Cause:
    """Two texts are joined as they are, as TRL does. With `response` in place of `completion`, they are turns."""
    pair = (("user", "prompt"), ("assistant", key))
    in_cells = all(are_turns(fields[name]) for _, name in pair)  # a table holds lists as text
    are_lists = [in_cells or isinstance(fields[name], list) for _, name in pair]
    asked, answered = (
        turns_in(fields[name], name, where) if is_list else [_said(role, fields, name, where)]
        for (role, name), is_list in zip(pair, are_lists, strict=True)
    )
    if key == "completion" and not any(are_lists):
        return Conversation((asked[0][0], answered[0][0]), (1,), "plain", where=where)
    form = "completion" if any(are_lists) and len(answered) == 1 else "turns"
    return _made([*((turn, False) for turn, _ in asked), *answered], form, fields, where)


def _instructed(fields: Row, key: str, where: str) -> _Marked:
    """Alpaca's layout. The input follows the instruction behind an empty line."""
    given = [_text(fields, name, where) for name in ("instruction", *_INPUTS) if not _is_empty(fields.get(name))]
    asked = {"role": "user", "content": "\n\n".join(text for text in given if text.strip())}
    return [*_history(fields.get("history"), where), (asked, False), _said("assistant", fields, key, where)]


def _history(value: object, where: str) -> _Marked:
    """Earlier pairs of a question and its answer, which some files in Alpaca's layout have."""
    turns: _Marked = []
    for pair in [] if _is_empty(value) else as_list(value) or [None]:
        match pair:
            case [str() as asked, str() as answered]:
                turns.append(({"role": "user", "content": asked}, False))
                turns.append(({"role": "assistant", "content": answered}, bool(answered.strip())))
            case _:
                raise DataError(f"{where}: 'history' is no list of pairs of a question and its answer")
    return turns


def _said(role: str, fields: Row, key: str, where: str) -> tuple[Turn, bool]:
    text = _text(fields, key, where)
    return {"role": role, "content": text}, role == "assistant" and bool(text.strip())


def _text(fields: Row, key: str, where: str) -> str:
    value = fields[key]
    if not isinstance(value, str):
        raise DataError(f"{where}: {key!r} takes text, and holds a value of another type")
    return value


def _made(marked: Sequence[tuple[Turn, bool]], form: Form, fields: Row, where: str) -> Conversation | Cause:
    """The conversation up to its last answer: later turns teach nothing."""
    system = fields.get("system")
    if isinstance(system, str) and system.strip() and all(turn["role"] != "system" for turn, _ in marked):
        marked = [_said("system", fields, "system", where), *marked]
    answers = tuple(number for number, (_, is_learnt) in enumerate(marked) if is_learnt)
    if not answers:
        return Cause.NO_ANSWER
    turns = tuple(turn for turn, _ in marked[: answers[-1] + 1])
    prompt = turns[: answers[0]]
    if prompt and not any(turn["content"].strip() for turn in prompt):
        return Cause.EMPTY
    return Conversation(turns, answers, form, tools_in(fields.get("tools")), where)
