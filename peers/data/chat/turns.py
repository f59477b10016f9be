"""Parses the turns of a conversation from the spellings of OpenAI, Anthropic, Gemini and ShareGPT.

A *turn* is one message. Its content is a text, or a list of *parts* such as text, reasoning, tool calls and results.

The parsers remove each key from its object as they read it, so that the keys left over can be reported as unread. Such
notices for the data's owner (`Remark`) are appended to a list, `notes`. An error begins with the row's location,
`where`, and names the turn and the cause, but never shows the private content.
"""

import json
import re
from dataclasses import dataclass, field
from typing import Any, cast

from peers.data.chat.conversation import Turn
from peers.data.formats.cells import parse_structure
from peers.data.formats.fields import Row, format_names, is_null, unread_field_remarks, with_lower_case_names
from peers.documents.remarks import Remark
from swarm.errors import DataError

FlaggedTurns = list[tuple[Turn, bool]]
"""Turns, each with whether the model learns it."""
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "bot", "chatbot", "model", "ai"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "function_response", "tool_response"), "tool"),
    **dict.fromkeys(("function_call", "tool_call"), "call"),
}
_SPEAKER_KEYS = ("role", "from", "speaker")
"""The keys by which a list of turns is recognised."""
_ROLE_KEYS = (*_SPEAKER_KEYS, "author")
_CONTENT_KEYS = ("content", "value", "text", "parts")
_CALL_KEYS = ("tool_calls", "function_call")
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning", "thought", "rationale", "cot", "complex_cot")
LABEL_KEY = "label"
"""TRL's flag for good and bad answers. Other data sets have their classes there, so it has remarks of its own."""
LOSS_FLAG_KEYS = (
    "weight",
    "loss_weight",
    "loss_mask",
    "loss",
    "train",
    "training",
    LABEL_KEY,
    "kto_tag",
    "is_correct",
    "masked",
)
"""The keys with which data sets say whether a row, a turn or a part of one is to be learnt."""
_TRUTH_VALUES = {
    **dict.fromkeys(("true", "1", "1.0", "yes"), True),
    **dict.fromkeys(("false", "0", "0.0", "no", "-1", "-1.0"), False),
}
_PART_KINDS = {
    **dict.fromkeys(("text", "input_text", "output_text", "refusal"), "text"),
    **dict.fromkeys(("reasoning", "thinking", "reasoning_text", "redacted_thinking"), "reasoning"),
    **dict.fromkeys(("tool_use", "tool_call", "function_call", "functioncall", "tooluse"), "call"),
    **dict.fromkeys(("tool_result", "function_response", "functionresponse", "toolresult"), "result"),
    "function_call_output": "result",
}
"""What a part of a turn's content holds, by its type. Gemini's and Bedrock's parts have such a key instead."""
_LIST_OF_OBJECTS = re.compile(r"""\s*\[\s*['"]?\{""")
_IN_RESULT = ", in a tool's result"
_PRINTABLE_TYPE = re.compile(r"[a-z_]{1,30}")
"""Matches a part's type if it is safe to show in a message."""
_UNREAD = Remark("keys within turns that are not read")
_PARTLY_EXCLUDED = Remark("answers that are not learnt at all, since a part has a mark", "put the mark on whole turns")
_LABEL_REMEDY = "if `label` holds classes, rename it, for example to `class`, and they are learnt too"
ROW_WITH_FALSE_LABEL = Remark(
    "rows that are not learnt, since a `label` of 0, -1, false or no marks a bad answer", _LABEL_REMEDY
)
_TURN_WITH_FALSE_LABEL = Remark(
    "conversations with answers that are not learnt, since a `label` of 0, -1, false or no marks a bad turn",
    _LABEL_REMEDY,
)
_NULL_ARGUMENTS = Remark(
    "conversations whose calls lose null arguments, which Arrow adds", "arguments in a JSON text keep them"
)


@dataclass
class _Content:
    """What has been collected so far from the parts of one turn."""

    reasoning: str
    calls: list[Row]
    text: str = ""
    results: FlaggedTurns = field(default_factory=FlaggedTurns)
    """The results of tools among the parts, as turns of their own."""
    excluding_flags: list[str] = field(default_factory=list[str])
    """The names of the flags that exclude a part from the loss."""


def pop_first(fields: dict[str, Any], *keys: str) -> Any:
    """Remove and return the first of these fields that is neither null nor "". Return None if there is none."""
    for key in keys:
        if key in fields and not is_null(fields[key]) and fields[key] != "":
            return fields.pop(key)
    return None


def pop_first_text(fields: dict[str, Any], *keys: str) -> str:
    """Remove and return the first of these fields that holds text. Return "" if there is none."""
    text_keys = (key for key in keys if isinstance(fields.get(key), str))
    return pop_first(fields, *text_keys) or ""


def pop_loss_flags(fields: dict[str, Any]) -> list[str]:
    """Remove the loss flags, and return the names of those that forbid learning.

    A value that is neither true nor false, such as a weight of 0.5, stays in `fields`.
    """
    forbidding: list[str] = []
    for key in LOSS_FLAG_KEYS:
        if key not in fields:
            continue
        truth = _TRUTH_VALUES.get(str(fields[key]).strip().lower())
        if truth is None:
            continue
        del fields[key]
        forbids = truth if key == "masked" else not truth
        if forbids:
            forbidding.append(key)
    return forbidding


def are_turns(value: object, where: str) -> bool:
    """Return whether a value is, or spells, a list that begins with a turn. Raises DataError beyond a parsing limit."""
    if isinstance(value, str) and not _LIST_OF_OBJECTS.match(value):
        return False
    items = parse_structure(value, where)
    if not isinstance(items, list) or not items:
        return False

    first = fields_of(items[0], where)
    has_role = any(key in first for key in _SPEAKER_KEYS)
    return has_role and any(key in first for key in (*_CONTENT_KEYS, *_CALL_KEYS))


def read_turns(value: object, key: str, where: str, notes: list[Remark]) -> FlaggedTurns:
    """Parse the list of turns in the field `key` of a row. Raises DataError."""
    items = parse_structure(value, where)
    if not isinstance(items, list):
        raise DataError(f'{where}: {key!r} is no list of turns such as [{{"role": "user", "content": "..."}}, ...]')

    turns: FlaggedTurns = []
    for number, item in enumerate(cast(list[object], items), 1):
        turns += read_turn(item, f"{where}, turn {number} of {key!r}", notes)
    return turns


def read_tools(value: object, where: str) -> list[Row]:
    """Parse the descriptions of a row's tools into OpenAI's form. There are none unless all items are objects."""
    tools: list[Row] = []
    for item in _as_list(parse_structure(value, where)):
        description = parse_structure(item, where)
        if not isinstance(description, dict):
            return []

        tool: dict[str, Any] = {}
        for key, entry in _without_nulls(description).items():
            tool["parameters" if key == "input_schema" else key] = entry
        declarations = pop_first(tool, "functionDeclarations", "function_declarations")
        if isinstance(declarations, list):
            tools += read_tools(declarations, where)
        elif "function" in tool or tool.get("type", "function") != "function":
            tools.append(tool)
        elif tool:
            tools.append({"type": tool.pop("type", "function"), "function": tool})
    return tools


def read_turn(value: object, where: str, notes: list[Remark]) -> FlaggedTurns:
    """Parse one turn. Any results of tools among its parts become separate turns before it. Raises DataError."""
    # Most turns are this simple, and the general case takes ten times as long.
    match value:
        case {"role": "user" | "assistant" as role, "content": str(text), **others} if not others:
            return [({"role": role, "content": text}, role == "assistant" and bool(text.strip()))]
        case _:
            return _read_general_turn(fields_of(value, where), where, notes)


def _read_general_turn(fields: dict[str, Any], where: str, notes: list[Remark]) -> FlaggedTurns:
    """Parse a turn in any spelling, as `read_turn` does."""
    role, fields = _pop_role(fields, where)
    raw_content = pop_first(fields, *_CONTENT_KEYS, "refusal")
    if role == "call":  # ShareGPT gives a tool call a role of its own
        role = "assistant"
        fields["tool_calls"] = raw_content or fields.get("tool_calls")
        raw_content = None
    elif role == "tool" and _is_structured_result(raw_content):
        raw_content = json.dumps(_without_nulls(raw_content), ensure_ascii=False)

    is_answer = role == "assistant"
    forbidding_flags = pop_loss_flags(fields)
    is_learnt = is_answer and not forbidding_flags
    content = _read_content(raw_content, fields, where, notes, is_answer=is_answer)

    turn: dict[str, Any] = {"role": role, "content": content.text}
    for key in ("name", "tool_call_id"):
        text = pop_first_text(fields, key)
        if text:
            turn[key] = text
    if content.calls:
        turn["tool_calls"] = content.calls
    turn |= reasoning_fields(content.reasoning)

    notes += unread_field_remarks(fields, template=_UNREAD)
    if is_answer and LABEL_KEY in forbidding_flags:
        notes.append(_TURN_WITH_FALSE_LABEL)
    if is_learnt:
        notes += [_PARTLY_EXCLUDED._replace(field=key) for key in content.excluding_flags]

    has_content = bool(content.text.strip() or content.calls)
    if content.results and not has_content:
        return content.results
    return [*content.results, (turn, is_learnt and has_content and not content.excluding_flags)]


def _read_content(
    raw_content: object, fields: dict[str, Any], where: str, notes: list[Remark], *, is_answer: bool
) -> _Content:
    """Collect a turn's content from its text or parts, and from the `fields` beside them. Raises DataError."""
    content = _Content(reasoning="", calls=[])
    if is_answer:
        content.reasoning = pop_first_text(fields, *REASONING_KEYS)
        raw_calls = pop_first(fields, *(key for key in _CALL_KEYS if fields.get(key)))
        for call in _as_list(parse_structure(raw_calls, where)):
            content.calls.append(_read_call(fields_of(call, where), where, notes))

    for detail in _as_list(pop_first(fields, "train_detail")):  # axolotl's flags on ranges of characters
        if pop_loss_flags(fields_of(detail, where)):
            content.excluding_flags.append("train_detail")

    for part in _as_list(raw_content):
        if isinstance(part, str | int | float):
            content.text += str(part)
        else:
            _read_part(fields_of(part, where), content, where, notes, is_answer=is_answer)
    return content


def _pop_role(fields: dict[str, Any], where: str) -> tuple[str, dict[str, Any]]:
    """Return a turn's role, as a value of `_ROLES`, and its other fields. Raises DataError if it is no turn."""
    if not fields:
        raise DataError(f"{where}: a turn is an object with role and content, or with from and value")
    names = list(fields)
    speaker = pop_first(fields, *_ROLE_KEYS)
    if speaker is None:
        _, kind = _classify_part(fields)
        if kind in ("call", "result"):  # OpenAI's Responses API puts these between the turns
            return "assistant", {"content": [fields]}
    if not speaker:
        speaker = pop_first(fields, "type")  # LangChain
    if speaker is None or fields.keys().isdisjoint((*_CONTENT_KEYS, *_CALL_KEYS)):
        raise DataError(f"{where}: a turn has role and content, or from and value; this one has {format_names(names)}")

    role = _ROLES.get(speaker.strip().lower().replace("-", "_")) if isinstance(speaker, str) else None
    if role is None:  # the message does not show the role, because it may be a person's name
        raise DataError(f"{where}: an unknown role: call it system, user, assistant or tool")
    return role, fields


def _read_part(part: dict[str, Any], content: _Content, where: str, notes: list[Remark], *, is_answer: bool) -> None:
    """Add one object from a turn's list of parts to `content`. Raises DataError if the role cannot have such a part."""
    part_type, kind = _classify_part(part)
    content.excluding_flags += pop_loss_flags(part)
    part.pop("type", None)

    if kind == "text" or (kind == "reasoning" and is_answer):
        is_thought = is_answer and part.pop("thought", None) is True
        text = pop_first_text(part, *_CONTENT_KEYS, part_type)
        if is_thought or kind == "reasoning":
            content.reasoning += text
        else:
            content.text += text
    elif kind == "call" and is_answer:
        nested_call = fields_of(pop_first(part, part_type, "value"), where)
        content.calls.append(_read_call(nested_call or part, where, notes))
    elif kind == "result" and not where.endswith(_IN_RESULT):  # a result cannot contain another one
        result = fields_of(pop_first(part, part_type), where) | part
        output = pop_first(result, *_CONTENT_KEYS, "response", "output")
        call_id = pop_first(result, "tool_call_id", "tool_use_id", "tooluseid", "call_id", "id")
        result |= {"content": output, "tool_call_id": call_id, "role": "tool"}
        content.results += read_turn(result, where + _IN_RESULT, notes)
        return  # `read_turn` has reported the unread keys
    else:
        typed = f" of the type {part_type!r}" if _PRINTABLE_TYPE.fullmatch(part_type) else ""
        hint = ", but perhaps an image" if re.search("image|data|file", part_type) else ""
        raise DataError(f"{where}: a part{typed} is no text of this role{hint}: leave such rows out")
    notes += unread_field_remarks(part, template=_UNREAD)


def reasoning_fields(text: str) -> Turn:
    """Return the fields that hold a turn's reasoning. There are two, because templates read one or the other."""
    return {"reasoning_content": text, "thinking": text} if text else {}


def fields_of(value: object, where: str) -> dict[str, Any]:
    """Return a copy, with lower-case keys, of the object that a value is or spells. Anything else gives {}."""
    parsed = parse_structure(value, where)
    return with_lower_case_names(cast(Row, parsed)) if isinstance(parsed, dict) else {}


def _classify_part(part: Row) -> tuple[str, str]:
    """Return a part's type, and its kind from `_PART_KINDS`, which is "" if the type is unknown."""
    part_type = part.get("type")
    if not part_type:
        keys = [key for key, value in part.items() if value is not None]
        known_keys = [key for key in keys if key in _PART_KINDS]
        candidates = [*known_keys, *keys, ""]
        part_type = candidates[0]
    name = str(part_type)
    return name, _PART_KINDS.get(name.lower(), "")


def _is_structured_result(content: object) -> bool:
    """Return whether a tool's result is data, which has to be written as JSON, instead of text or a list of parts."""
    if isinstance(content, str | None):
        return False
    return not content or not all(map(_is_part, _as_list(content)))


def _is_part(value: object) -> bool:
    """Return whether an item of a tool's result is a part, and not data that happens to have a `text` or `type`."""
    part = fields_of(_without_nulls(value), "") if isinstance(value, dict) else {}
    part_type, kind = _classify_part(part)
    if not kind:
        return part_type in ("image", "image_url")
    return "type" in part or len(part) == 1


def _read_call(call: dict[str, Any], where: str, notes: list[Remark]) -> Row:
    """Parse a tool call into the form of `transformers`, whose arguments are an object and not a string of JSON."""
    call |= fields_of(pop_first(call, "function"), where)
    name = pop_first_text(call, "name")
    raw_arguments = pop_first(call, "arguments", "args", "parameters", "params", "input") or "{}"
    cleaned_arguments = _without_nulls(raw_arguments)
    arguments = parse_structure(cleaned_arguments, where)
    if _is_encoded_twice(arguments):
        raise DataError(
            f"{where}: the arguments of a tool call were encoded as JSON twice, so they are a string within a string: "
            "encode them once, or store them as an object"
        )
    if not name or not isinstance(arguments, dict):
        raise DataError(f"{where}: a tool call is an object with a name, and with an object as its arguments")

    call_id = pop_first_text(call, "call_id", "id", "tooluseid")
    notes += unread_field_remarks(call, used_field="type", template=_UNREAD)
    if cleaned_arguments != raw_arguments:
        notes.append(_NULL_ARGUMENTS)
    id_field = {"id": call_id} if call_id else {}
    return {**id_field, "type": "function", "function": {"name": name, "arguments": arguments}}


def _is_encoded_twice(arguments: object) -> bool:
    """Return whether a value is JSON for a string, which in turn holds an object or is encoded yet again."""
    if not isinstance(arguments, str) or not arguments.lstrip().startswith('"'):
        return False
    try:
        decoded = json.loads(arguments)
    except ValueError:
        return False
    return decoded.lstrip().startswith("{") or _is_encoded_twice(decoded)


def _without_nulls(value: Any) -> Any:
    """Return a copy of a value in which no object has a null field.

    Arrow gives all objects of a column the same keys, and its nulls remain in JSON or CSV that is made from it.
    """
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in cast(Row, value).items() if item is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in cast(list[Any], value)]
    return value


def _as_list(value: object) -> list[object]:
    """Return a list as it is, null as an empty list, and any other value as a list of one item."""
    if isinstance(value, list):
        return cast(list[object], value)
    return [] if is_null(value) else [value]
