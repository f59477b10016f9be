"""Reads the conversations in a file of rows, in these layouts:

    prompt, completion            two texts, or two lists of turns
    messages                      [{"role": ..., "content": ...}, ...]
    conversations                 [{"from": ..., "value": ...}, ...], as in ShareGPT
    instruction, output           as in Alpaca, or a question and its answer under other usual names

A system prompt, context, history, tools, reasoning and marks may stand beside them. If a row has several layouts, the
first that is not null counts. A field is taken out of its row when it is read, so that those left over can be named.

The first row tells such a file from one of text. A row with text under the policy's `field` is text, whatever else it
holds.
"""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, BinaryIO

from peers.data.chat.tally import Cause, ConversationTally
from peers.data.chat.turns import (
    LOSS_FLAG_KEYS,
    REASONING_KEYS,
    Conversation,
    FlaggedTurns,
    Form,
    are_turns,
    read_tools,
    read_turn,
    read_turns,
    reasoning_fields,
    take,
    take_loss_flags,
    take_text,
)
from peers.data.formats.cells import parse_structure
from peers.data.formats.fields import (
    ANSWER_FIELDS,
    QUESTION_FIELDS,
    REQUIRED_FIELDS_HINT,
    TURN_FIELDS,
    FieldError,
    Row,
    by_lower_name,
    format_names,
    has_layout,
    is_empty,
    is_null,
    unread_remarks,
    value_at,
)
from peers.data.formats.remarks import Remark, Remarks
from peers.data.formats.rows import TEXT_FIELD, rows
from peers.data.formats.tables import NO_HEADER
from swarm.errors import DataError
from swarm.sovereignty.policy import Quoting

MESSAGES = "messages"
_MAY_BE_TURNS = ("contents", "chosen")
_PASSAGES = ("context", "contexts", "passage")
_CONTEXTS = ("question", "input", *_PASSAGES)
_SYSTEMS = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
_HISTORIES = ("history", "chat_history")
_TOOLS = ("tools", "functions")
_MEDIA = ("image", "images", "image_url", "image_path", "video", "videos", "audio", "audios")
_MAIN = (*TURN_FIELDS, *_MAY_BE_TURNS, *QUESTION_FIELDS, *ANSWER_FIELDS)
COLUMNS = frozenset((*_MAIN, *_CONTEXTS, *_SYSTEMS, *_HISTORIES, *_TOOLS, *REASONING_KEYS, *LOSS_FLAG_KEYS))
"""All fields that a layout reads."""
_SKIPPING = Remark("fields for which rows are skipped", "rename a field that means something else")
_BASE64 = Remark("conversations with a `data:` address in base64, which is kept", "take pictures out of their turns")
_BEHIND = Remark("conversations whose turns behind the last answer to learn are left out")


def holds_conversations(
    file: BinaryIO, name: str, *, field: str = TEXT_FIELD, encoding: str = "", quoting: Quoting = "auto"
) -> bool:
    """Whether a file's first row is a conversation. The file is at its beginning, before and after.

    A file that cannot be read holds none: `documents` then names the cause. The arguments are those of `documents`.
    """
    for wanted in ((field,), COLUMNS):
        try:
            where, row = next(rows(file, name, wanted, encoding=encoding, quoting=quoting), (name, None))
        except DataError as error:
            if NO_HEADER not in str(error):
                return wanted is COLUMNS  # it has no text, and `conversations` names the fault
            where, row = name, dict[str, Any]()
        finally:
            file.seek(0)
        if row is None:
            return wanted is COLUMNS  # only a header
        value = value_at(row, field)
        try:
            if wanted is COLUMNS:
                return has_layout(row) or any(are_turns(row.get(key), where) for key in _MAY_BE_TURNS)
            if field == TEXT_FIELD and field in row:
                return not isinstance(value, str) and are_turns(value, where)
            if field not in (TEXT_FIELD, MESSAGES) or (isinstance(value, str) and not is_empty(value)):
                return are_turns(value, where)
        except DataError:
            return True  # turns beyond a limit
    return False


def conversations(
    file: BinaryIO,
    name: str,
    *,
    field: str = TEXT_FIELD,
    encoding: str = "",
    quoting: Quoting = "auto",
    tally: ConversationTally | None = None,
    remarks: Remarks | None = None,
) -> Iterator[Conversation]:
    """The conversations in an open file, in order. The other arguments are those of `documents`.

    Args:
        tally: gets the rows that are skipped.

    Raises:
        DataError: the file cannot be read, or a row is malformed; the message names the place.
    """
    remarks = remarks or Remarks()
    note, columns = remarks.counter(name), dict[str, None]()
    wanted = COLUMNS | {field}
    try:
        for where, row in rows(file, name, wanted, encoding=encoding, quoting=quoting, remarks=remarks):
            # JSON may leave a field out where a table has null.
            columns = columns or dict.fromkeys(key for key in row if key in _MAIN)
            noted: list[Remark] = []
            found = conversation_of({**columns, **row} if columns.keys() & row else row, where, field, noted)
            note(noted if isinstance(found, Cause) else [*noted, *remarks.check(found)])
            if not isinstance(found, Cause):
                yield replace(found, file=name)
            elif tally is not None:
                tally.add(found, where, name)
    except FieldError as error:
        raise DataError(f"{error.lack}: {REQUIRED_FIELDS_HINT}, so rename its columns") from None


def conversation_of(row: Row, where: str, field: str = "", noted: list[Remark] | None = None) -> Conversation | Cause:
    """The conversation in a row, or the cause to skip the row.

    Args:
        where: the row's place, for messages.
        field: the field with the turns, if it has a name of its own.
        noted: gets what is not read.

    Raises:
        DataError: the row has no layout, or a field or a turn is malformed.
    """
    noted = [] if noted is None else noted
    fields = {key: each for key, each in by_lower_name(row).items() if not is_null(each) and each not in ("", [], {})}
    media = [key for key in _MEDIA if not is_empty(fields.get(key))]
    if skipping := media or take_loss_flags(fields):
        noted += [_SKIPPING._replace(field=key) for key in skipping]
        return Cause.MEDIA if media else Cause.MARKED
    if is_named := are_turns(named := value_at(row, field), where):
        fields[field.lower()] = named
    elif not has_layout(row) and not is_empty(named) and row.keys().isdisjoint(_MAY_BE_TURNS):
        raise DataError(f"{where}: {REQUIRED_FIELDS_HINT}, and this row has {format_names(row)}: rename its fields")
    marked, form = _exchange(fields, field.lower() if is_named else "", where, noted)
    # Many data sets repeat a turn in a field of its own.
    said = [turn["content"] for turn, _ in marked]
    _add_passages(marked, fields, where)
    found = _made(marked, form, fields, where, noted)
    said += [turn["content"] for turn, _ in marked[:1]]  # a system prompt
    spelt = {name.strip().lower(): name for name in row}
    left = {key if key in row else spelt.get(key, key): each for key, each in fields.items() if each not in said}
    noted += unread_remarks(left, field if is_named else "")
    return found


def _exchange(fields: dict[str, Any], listed: str, where: str, noted: list[Remark]) -> tuple[FlaggedTurns, Form]:
    """Takes a row's turns, or its question, and then the answer. `listed` is the field with the turns, if known."""
    question, answer = (next((key for key in keys if key in fields), "") for keys in (QUESTION_FIELDS, ANSWER_FIELDS))
    if {"prompt", "completion"} <= fields.keys():
        question, answer = "prompt", "completion"
    elif not listed:
        keys = (*TURN_FIELDS, *(() if question else _MAY_BE_TURNS))
        listed = next((key for key in keys if not is_empty(fields.get(key))), "")
    if not listed and not question:
        return [], "turns"
    is_list = bool(listed) or are_turns(fields[question], where)
    # A table holds turns as text, but an answer may also be JSON that only looks like them.
    given = fields.get(answer)
    parsed = parse_structure(given, where) if is_list or answer in ("completion", "chosen") else given
    replies = next(
        (each for each in (parsed, [parsed]) if not isinstance(parsed, str) and are_turns(each, where)), None
    )
    if listed:
        asked = read_turns(repeated := fields.pop(listed), listed, where, noted)
        if answer == listed or (asked and asked[-1][0]["role"] == "assistant"):
            if replies and replies == parse_structure(repeated, where):
                fields.pop(answer, None)
            return asked, "turns"
    elif is_list:
        asked = [(turn, False) for turn, _ in read_turns(fields.pop(question), question, where, noted)]
    else:
        texts = [_text(fields, question, where), *_contexts(fields, where)]
        if (question, answer) == ("prompt", "completion") and replies is None:
            # As in TRL, the completion goes on where the prompt ends. So all else stands before the prompt.
            before = [text for text in (take_text(fields, *_SYSTEMS), *texts[1:]) if text.strip() not in texts[0]]
            prompt = {"role": "user", "content": "\n\n".join([*before, texts[0]])}
            return [(prompt, False), ({"role": "assistant", "content": _text(fields, answer, where)}, True)], "plain"
        asked = _history(fields, where, noted)
        asked.append(({"role": "user", "content": "\n\n".join(text for text in texts if text.strip())}, False))
    if not answer:
        return asked, "turns"
    answered = read_turns(
        replies or [{"role": "assistant", "content": _text(fields, answer, where)}], answer, where, noted
    )
    fields.pop(answer, None)
    if asked and asked[-1][0] in [turn for turn, _ in answered] and answered[0][0]["role"] != "assistant":
        return answered, "turns"  # `chosen` often repeats the prompt
    is_completion = not listed and (is_list or replies) and len(answered) == 1
    return [*asked, *answered], "completion" if is_completion else "turns"


def _text(fields: dict[str, Any], key: str, where: str) -> str:
    if not isinstance(value := fields.pop(key), str | int | float):
        raise DataError(f"{where}: {key!r} takes text, and holds a value of another type")
    return str(value)


def _contexts(fields: dict[str, Any], where: str, keys: tuple[str, ...] = _CONTEXTS) -> Iterator[str]:
    """Takes the texts that belong to the question. Alpaca's input stays as it is, also if it looks like a list."""
    for key in (key for key in keys if key in fields):
        passages = fields[key] if key == "input" else parse_structure(fields[key], where)
        if isinstance(passages, list) and all(isinstance(each, str) for each in passages):
            del fields[key]
            yield from passages
        elif isinstance(fields[key], list | dict):
            yield json.dumps(fields.pop(key), ensure_ascii=False)
        else:
            yield _text(fields, key, where)


def _add_passages(marked: FlaggedTurns, fields: dict[str, Any], where: str) -> None:
    """Appends the context beside a list of turns to the first question, unless a prompt has it already."""
    first = next((number for number, (turn, _) in enumerate(marked) if turn["role"] == "user"), None)
    keys = tuple(key for key in _PASSAGES if key in fields and not are_turns(fields[key], where))
    if keys and first is not None:
        prompts = "\n".join(turn["content"] for turn, _ in marked if turn["role"] != "assistant")
        if passages := "\n\n".join(each for each in _contexts(fields, where, keys) if each.strip() not in prompts):
            question, is_learnt = marked[first]
            marked[first] = {**question, "content": f"{question['content']}\n\n{passages}"}, is_learnt


def _history(fields: dict[str, Any], where: str, noted: list[Remark]) -> FlaggedTurns:
    """Takes earlier turns, or pairs of a question and its answer. A text of that name is something else."""
    key = next((key for key in _HISTORIES if key in fields), None)
    if key is None or not isinstance(found := parse_structure(fields[key], where), list):
        return []
    del fields[key]
    turns: list[object] = []
    for each in found:
        match parse_structure(each, where):
            case [asked, answered]:
                turns += [{"role": "user", "content": asked}, {"role": "assistant", "content": answered}]
            case _:
                turns.append(each)
    return read_turns(turns, key, where, noted)


def _made(
    marked: FlaggedTurns, form: Form, fields: dict[str, Any], where: str, noted: list[Remark]
) -> Conversation | Cause:
    """Takes what stands beside the turns. The conversation ends with its last answer: later turns teach nothing."""
    if not marked:
        return Cause.EMPTY
    if form == "plain":
        return Conversation((marked[0][0], marked[1][0]), (1,), form, where=where)
    last, is_learnt = marked[-1]
    if last["role"] == "assistant" and "thinking" not in last:
        marked[-1] = {**last, **reasoning_fields(take_text(fields, *REASONING_KEYS))}, is_learnt
    if all(turn["role"] != "system" for turn, _ in marked) and (system := take(fields, *_SYSTEMS)) is not None:
        match parse_structure(system, where):
            case {"parts": parts} | ([{"text": _}, *_] as parts):  # Gemini, Anthropic
                first = read_turn({"role": "system", "content": parts}, where, noted)
            case _:
                first = read_turn({"role": "system", "content": system}, where, noted)
        marked[:0] = first if first[0][0]["content"].strip() else []
    tools: list[Row] = []
    for key in _TOOLS:
        if not tools and (tools := read_tools(fields.get(key), where)):
            del fields[key]
    answers = tuple(number for number, (_, is_learnt) in enumerate(marked) if is_learnt)
    if not answers:
        return Cause.NO_ANSWER
    turns = tuple(turn for turn, _ in marked[: answers[-1] + 1])
    noted += [_BEHIND] if len(turns) < len(marked) else []
    noted += [_BASE64] if any(";base64," in turn["content"] for turn in turns) else []
    prompt = turns[: answers[0]]
    if prompt and not any(turn["content"].strip() for turn in prompt):
        return Cause.EMPTY
    return Conversation(turns, answers, form, tuple(tools), where)
