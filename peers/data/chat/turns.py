"""A conversation and its tokens. Reads its turns in the spellings of OpenAI, Anthropic, Gemini and ShareGPT.

A key is taken out of its object when it is read, so that those left over can be named.
An error names the turn and the cause, and never shows the content.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, cast

from peers.data.formats.cells import parse_structure
from peers.data.formats.fields import Row, by_lower_name, format_names, is_null, unread_remarks
from peers.data.formats.remarks import Remark
from swarm.errors import DataError

Turn = Mapping[str, Any]
"""A message as chat templates take it: `role`, `content` as one text, and perhaps `tool_calls` or reasoning."""
FlaggedTurns = list[tuple[Turn, bool]]
"""Turns, and whether the model learns each."""
Form = Literal["turns", "completion", "plain"]
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "bot", "chatbot", "model", "ai"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "function_response", "tool_response"), "tool"),
    **dict.fromkeys(("function_call", "tool_call"), "call"),
}
_ROLE_KEYS = ("role", "from", "speaker", "author")
_CONTENT_KEYS = ("content", "value", "text", "parts")
_CALL_KEYS = ("tool_calls", "function_call")
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning", "thought", "rationale", "cot", "complex_cot")
LOSS_FLAG_KEYS = (
    "weight",
    "loss_weight",
    "loss_mask",
    "loss",
    "train",
    "training",
    "label",
    "kto_tag",
    "is_correct",
    "masked",
)
_TRUTH: dict[str, bool] = dict.fromkeys(("true", "1", "1.0", "yes"), True)
_TRUTH.update(dict.fromkeys(("false", "0", "0.0", "no", "-1", "-1.0"), False))
_PARTS = {
    **dict.fromkeys(("text", "input_text", "output_text", "refusal"), "text"),
    **dict.fromkeys(("reasoning", "thinking", "reasoning_text", "redacted_thinking"), "reasoning"),
    **dict.fromkeys(("tool_use", "tool_call", "function_call", "functioncall", "tooluse"), "call"),
    **dict.fromkeys(("tool_result", "function_response", "functionresponse", "toolresult"), "result"),
    "function_call_output": "result",
}
"""By a part's type. Parts of Gemini and Bedrock have no type, but such a key."""
_LIST_OF_OBJECTS = re.compile(r"""\s*\[\s*['"]?\{""")
_IN_RESULT = ", in a tool's result"
_TYPE = re.compile(r"[a-z_]{1,30}")
_UNREAD = Remark("keys within turns that are not read")
_PARTLY = Remark("answers that are not learnt at all, since a part has a mark", "put the mark on whole turns")
_NULLS = Remark("conversations whose calls lose null arguments, which Arrow adds", "arguments in a JSON text keep them")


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
    file: str = field(default="", compare=False)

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


def take(fields: dict[str, Any], *keys: str) -> Any:
    """Removes and returns the first of these fields that is neither null nor an empty text; else None."""
    for key in keys:
        if key in fields and not is_null(fields[key]) and fields[key] != "":
            return fields.pop(key)
    return None


def take_text(fields: dict[str, Any], *keys: str) -> str:
    """The same for fields with text; else an empty text."""
    return take(fields, *(key for key in keys if isinstance(fields.get(key), str))) or ""


def take_loss_flags(fields: dict[str, Any]) -> list[str]:
    """Removes the marks, and returns those that forbid learning. Any other value stays, such as a weight of 0.5."""
    found = {key: _TRUTH.get(str(fields[key]).strip().lower()) for key in LOSS_FLAG_KEYS if key in fields}
    for key in (key for key, truth in found.items() if truth is not None):
        del fields[key]
    return [key for key, truth in found.items() if truth == (key == "masked")]


def are_turns(value: object, where: str) -> bool:
    """Whether a value is a list that begins with a turn. Raises DataError beyond a limit."""
    found = None if isinstance(value, str) and not _LIST_OF_OBJECTS.match(value) else parse_structure(value, where)
    first = fields_of(found[0], where) if isinstance(found, list) and found else {}
    return any(key in first for key in _ROLE_KEYS[:3]) and any(key in first for key in (*_CONTENT_KEYS, *_CALL_KEYS))


def read_turns(value: object, key: str, where: str, noted: list[Remark]) -> FlaggedTurns:
    """The turns in a field. `noted` gets what is not read. Raises DataError."""
    found = parse_structure(value, where)
    if not isinstance(found, list):
        raise DataError(f'{where}: {key!r} is no list of turns such as [{{"role": "user", "content": "..."}}, ...]')
    numbered = enumerate(cast(list[object], found), 1)
    return [turn for number, each in numbered for turn in read_turn(each, f"{where}, turn {number} of {key!r}", noted)]


def read_tools(value: object, where: str) -> list[Row]:
    """The descriptions of a row's tools, as OpenAI has them. There are none unless the field holds only objects."""
    tools: list[Row] = []
    for each in _listed(parse_structure(value, where)):
        if not isinstance(given := parse_structure(each, where), dict):
            return []
        tool = {"parameters" if key == "input_schema" else key: each for key, each in _without_nulls(given).items()}
        if isinstance(declared := take(tool, "functionDeclarations", "function_declarations"), list):
            tools += read_tools(declared, where)
        elif "function" in tool or tool.get("type", "function") != "function":
            tools.append(tool)
        elif tool:
            tools.append({"type": tool.pop("type", "function"), "function": tool})
    return tools


def read_turn(value: object, where: str, noted: list[Remark]) -> FlaggedTurns:
    """One turn. Results of tools among its parts become turns before it. Raises DataError."""
    match value:  # most turns are this plain, and the rest takes ten times as long
        case {"role": "user" | "assistant" as plain, "content": str(text), **more} if not more:
            return [({"role": plain, "content": text}, plain == "assistant" and bool(text.strip()))]
        case _:
            fields: dict[str, Any] = fields_of(value, where)
    if not fields:
        raise DataError(f"{where}: a turn is an object with role and content, or with from and value")
    names, said = list(fields), take(fields, *_ROLE_KEYS)
    if said is None and _part_of(fields)[1] in ("call", "result"):  # OpenAI's Responses have them between the turns
        said, fields = "assistant", dict[str, Any](content=[fields])
    said = said or take(fields, "type")  # LangChain
    if said is None or fields.keys().isdisjoint((*_CONTENT_KEYS, *_CALL_KEYS)):
        raise DataError(f"{where}: a turn has role and content, or from and value; this one has {format_names(names)}")
    role = _ROLES.get(said.strip().lower().replace("-", "_")) if isinstance(said, str) else None
    if role is None:  # the role is not shown: it may be a person's name
        raise DataError(f"{where}: an unknown role: call it system, user, assistant or tool")
    given = take(fields, *_CONTENT_KEYS, "refusal")
    if role == "call":
        role, given, fields["tool_calls"] = "assistant", None, given or fields.get("tool_calls")
    elif role == "tool" and not isinstance(given, str | None) and not (given and all(map(_is_part, _listed(given)))):
        given = json.dumps(_without_nulls(given), ensure_ascii=False)
    is_answer = role == "assistant"
    is_learnt = not take_loss_flags(fields) and is_answer
    texts = {"text": "", "reasoning": take_text(fields, *REASONING_KEYS) if is_answer else ""}
    called = (
        parse_structure(take(fields, *(key for key in _CALL_KEYS if fields.get(key))), where) if is_answer else None
    )
    calls = [_call(fields_of(each, where), where, noted) for each in _listed(called)]
    details = _listed(take(fields, "train_detail"))  # axolotl's marks on ranges of characters
    forbidding = ["train_detail" for each in details if take_loss_flags(fields_of(each, where))]
    results: FlaggedTurns = []
    for each in _listed(given):
        if isinstance(each, str | int | float):
            texts["text"] += str(each)
            continue
        part = fields_of(each, where)
        name, kind = _part_of(part)
        forbidding += take_loss_flags(part)
        part.pop("type", None)
        if kind == "text" or (kind == "reasoning" and is_answer):
            is_thought = is_answer and part.pop("thought", None) is True
            texts["reasoning" if is_thought else kind] += take_text(part, *_CONTENT_KEYS, name)
        elif kind == "call" and is_answer:
            calls.append(_call(fields_of(take(part, name, "value"), where) or part, where, noted))
        elif kind == "result" and not where.endswith(_IN_RESULT):
            part = fields_of(take(part, name), where) | part
            result = {"content": take(part, *_CONTENT_KEYS, "response", "output")}
            result["tool_call_id"] = take(part, "tool_call_id", "tool_use_id", "tooluseid", "call_id", "id")
            results += read_turn(part | result | {"role": "tool"}, where + _IN_RESULT, noted)
            continue
        else:
            typed = f" of the type {name!r}" if _TYPE.fullmatch(name) else ""
            hint = ", but perhaps an image" if re.search("image|data|file", name) else ""
            raise DataError(f"{where}: a part{typed} is no text of this role{hint}: leave such rows out")
        noted += unread_remarks(part, remark=_UNREAD)
    turn: dict[str, Any] = {"role": role, "content": texts["text"]}
    turn |= {key: text for key in ("name", "tool_call_id") if (text := take_text(fields, key))}
    turn |= {"tool_calls": calls} if calls else {}
    turn |= reasoning_fields(texts["reasoning"])
    noted += unread_remarks(fields, remark=_UNREAD)
    noted += [_PARTLY._replace(field=key) for key in forbidding if is_learnt]
    has_content = bool(turn["content"].strip() or calls)
    return results if results and not has_content else [*results, (turn, is_learnt and has_content and not forbidding)]


def reasoning_fields(text: str) -> Turn:
    """The keys of a turn for its reasoning. Templates read one or the other."""
    return {"reasoning_content": text, "thinking": text} if text else {}


def fields_of(value: object, where: str) -> dict[str, Any]:
    """A copy of an object, also of one in a text; empty for anything else."""
    found = parse_structure(value, where)
    return by_lower_name(cast(Row, found)) if isinstance(found, dict) else {}


def _part_of(part: Row) -> tuple[str, str]:
    """A part's type, and what that means; the meaning is empty if the type is unknown."""
    keys = [key for key, each in part.items() if each is not None] or [""]
    name = str(part.get("type") or next((key for key in keys if key in _PARTS), keys[0]))
    return name, _PARTS.get(name.lower(), "")


def _is_part(value: object) -> bool:
    """Tells the parts of a tool's result from its records, which may have a field `text` or `type` too."""
    part = fields_of(_without_nulls(value), "") if isinstance(value, dict) else {}
    name, kind = _part_of(part)
    return name in ("image", "image_url") if not kind else "type" in part or len(part) == 1


def _call(call: dict[str, Any], where: str, noted: list[Remark]) -> Row:
    """A tool call as `transformers` has it: the arguments are an object, where OpenAI has JSON in a text."""
    call |= fields_of(take(call, "function"), where)
    name, given = take_text(call, "name"), take(call, "arguments", "args", "parameters", "params", "input") or "{}"
    filled = _without_nulls(given)
    arguments = parse_structure(filled, where)
    if not name or not isinstance(arguments, dict):
        raise DataError(f"{where}: a tool call is an object with a name, and with an object as its arguments")
    named = {"id": text} if (text := take_text(call, "call_id", "id", "tooluseid")) else {}
    noted += [*unread_remarks(call, "type", _UNREAD), *([] if filled == given else [_NULLS])]
    return {**named, "type": "function", "function": {"name": name, "arguments": arguments}}


def _without_nulls(value: Any) -> Any:
    """Arrow gives all objects of a column the same keys, and the nulls stay in JSON or CSV that is made from it."""
    if isinstance(value, dict):
        return {key: _without_nulls(each) for key, each in cast(Row, value).items() if each is not None}
    return [_without_nulls(each) for each in cast(list[Any], value)] if isinstance(value, list) else value


def _listed(value: object) -> list[object]:
    return cast(list[object], value) if isinstance(value, list) else [] if is_null(value) else [value]
