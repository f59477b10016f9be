"""Reads the conversations in a file of rows, such as JSON lines, CSV or Parquet.

A *row* is one object of a JSON file or one line of a table, and a *turn* is one message of a conversation. A row may
have any of these layouts. If it has several, the first that is not null counts.

    prompt, completion            two texts, or two lists of turns
    messages                      [{"role": ..., "content": ...}, ...]
    conversations                 [{"from": ..., "value": ...}, ...], as in ShareGPT
    instruction, output           as in Alpaca, or a question and its answer under other usual names

Further fields may hold a system prompt, context, history, tools, reasoning, and *loss flags* that say whether to learn
the row. The `pop_first` functions remove each field from the row as they read it, so that the fields left over can be
reported to the data's owner as unread. They return `FlaggedTurns`: pairs of a turn and whether it is to be learnt.

The first row decides whether a file holds conversations or text. A row with text under the policy's `field` is text,
whatever else it holds.
"""

import json
from collections.abc import Collection, Iterator, Sequence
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
    pop_first,
    pop_first_text,
    pop_loss_flags,
    read_tools,
    read_turn,
    read_turns,
    reasoning_fields,
)
from peers.data.formats.cells import parse_structure
from peers.data.formats.fields import (
    ANSWER_FIELDS,
    QUESTION_FIELDS,
    REQUIRED_FIELDS_HINT,
    TURN_FIELDS,
    Row,
    format_names,
    has_chat_fields,
    is_empty,
    is_null,
    unread_field_remarks,
    value_at,
    with_lower_case_names,
)
from peers.data.formats.missing_text import FieldError
from peers.data.formats.remarks import Remark, Remarks
from peers.data.formats.rows import TEXT_FIELD, rows
from peers.data.formats.tables import NO_HEADER
from swarm.errors import DataError
from swarm.sovereignty.policy import Quoting

MESSAGES = "messages"
_MAY_BE_TURNS = ("contents", "chosen")
"""Fields that hold turns in some data sets, and text in others."""
_PASSAGES = ("context", "contexts", "passage")
_CONTEXTS = ("question", "input", *_PASSAGES)
_SYSTEMS = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
_HISTORIES = ("history", "chat_history")
_TOOLS = ("tools", "functions")
_MEDIA = ("image", "images", "image_url", "image_path", "video", "videos", "audio", "audios")
_MAIN = (*TURN_FIELDS, *_MAY_BE_TURNS, *QUESTION_FIELDS, *ANSWER_FIELDS)
COLUMNS = frozenset((*_MAIN, *_CONTEXTS, *_SYSTEMS, *_HISTORIES, *_TOOLS, *REASONING_KEYS, *LOSS_FLAG_KEYS))
"""All fields that any layout reads."""
_SKIPPING_FIELD = Remark("fields for which rows are skipped", "rename a field that means something else")
_BASE64 = Remark("conversations with a `data:` address in base64, which is kept", "take pictures out of their turns")
_TRAILING_TURNS = Remark("conversations whose turns behind the last answer to learn are left out")


def holds_conversations(
    file: BinaryIO, name: str, *, field: str = TEXT_FIELD, encoding: str = "", quoting: Quoting = "auto"
) -> bool:
    """Return whether a file's first row is a conversation. The file must be at its beginning, and is left there.

    This never raises DataError, because reading the file afterwards reports any fault. The arguments are those of
    `peers.data.formats.rows.documents`.
    """

    def read_first_row(wanted: Collection[str]) -> tuple[str, Row | None]:
        """Return the first row with its location. It is None in an empty file, and {} if no column is wanted."""
        try:
            return next(rows(file, name, wanted, encoding=encoding, quoting=quoting), (name, None))
        except DataError as error:
            if NO_HEADER not in str(error):
                raise
            return name, {}
        finally:
            file.seek(0)

    # First look at the field that the policy names, which often settles the question.
    try:
        where, row = read_first_row((field,))
    except DataError:
        return False
    if row is None:
        return False
    value = value_at(row, field)
    try:
        if field == TEXT_FIELD and field in row:
            return not isinstance(value, str) and are_turns(value, where)
        if field not in (TEXT_FIELD, MESSAGES) or (isinstance(value, str) and not is_empty(value)):
            return are_turns(value, where)
    except DataError:
        return True  # these are turns, which exceed a parsing limit

    # The row has no text, so look for the columns of a layout.
    try:
        where, row = read_first_row(COLUMNS)
        if row is None:
            return True  # a table that has only its header
        return has_chat_fields(row) or any(are_turns(row.get(key), where) for key in _MAY_BE_TURNS)
    except DataError:
        return True  # `conversations` reports the fault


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
    """Yield the conversations in an open file, in order.

    `tally` counts the rows that are skipped. The other arguments are those of `peers.data.formats.rows.documents`.

    Raises:
        DataError: the file cannot be read, or a row is malformed. The message names the location.
    """
    if remarks is None:
        remarks = Remarks()
    count_remarks = remarks.counter(name)
    null_columns: dict[str, None] = {}
    try:
        for where, row in rows(file, name, COLUMNS | {field}, encoding=encoding, quoting=quoting, remarks=remarks):
            # JSON may omit a field where a table would have null, so the first row's main fields are filled in.
            if not null_columns:
                null_columns = dict.fromkeys(key for key in row if key in _MAIN)
            if null_columns.keys() & row:
                row = {**null_columns, **row}

            notes: list[Remark] = []
            result = conversation_of(row, where, field, notes)
            if isinstance(result, Cause):
                count_remarks(notes)
                if tally is not None:
                    tally.add(result, where, name)
            else:
                count_remarks([*notes, *remarks.check(result)])
                yield replace(result, file=name)
    except FieldError as error:
        raise DataError(f"{error.problem}: {REQUIRED_FIELDS_HINT}, so rename its columns") from None


def conversation_of(row: Row, where: str, field: str = "", notes: list[Remark] | None = None) -> Conversation | Cause:
    """Return the conversation in a row, or the reason to skip the row.

    Args:
        where: the row's location, for messages.
        field: the field with the turns, if it has an unusual name.
        notes: receives remarks on the parts of the row that are not read.

    Raises:
        DataError: the row has no known layout, or a field or a turn is malformed.
    """
    if notes is None:
        notes = []
    fields = {key: value for key, value in with_lower_case_names(row).items() if _has_value(value)}

    media = [key for key in _MEDIA if not is_empty(fields.get(key))]
    if media:
        notes += [_SKIPPING_FIELD._replace(field=key) for key in media]
        return Cause.MEDIA
    forbidding_flags = pop_loss_flags(fields)
    if forbidding_flags:
        notes += [_SKIPPING_FIELD._replace(field=key) for key in forbidding_flags]
        return Cause.MARKED

    field_value = value_at(row, field)
    turns_field = ""
    if are_turns(field_value, where):
        turns_field = field
        fields[field.lower()] = field_value
    elif not has_chat_fields(row) and not is_empty(field_value) and row.keys().isdisjoint(_MAY_BE_TURNS):
        raise DataError(f"{where}: {REQUIRED_FIELDS_HINT}, and this row has {format_names(row)}: rename its fields")

    turns, form = _take_turns(fields, turns_field.lower(), where, notes)
    contents = [turn["content"] for turn, _ in turns]
    _add_passages(turns, fields, where)
    result = _build_conversation(turns, form, fields, where, notes)
    if turns:
        first_turn, _ = turns[0]
        contents.append(first_turn["content"])  # a system prompt may have been inserted

    # Report the remaining fields under their original names. Many data sets repeat a turn in a field of its own,
    # which is no loss.
    original_names = {name.strip().lower(): name for name in row}
    remaining: dict[str, Any] = {}
    for key, value in fields.items():
        if value not in contents:
            remaining[key if key in row else original_names.get(key, key)] = value
    notes += unread_field_remarks(remaining, turns_field)
    return result


def _has_value(value: object) -> bool:
    return not is_null(value) and value not in ("", [], {})


def _first_present(fields: Row, keys: Sequence[str]) -> str:
    """Return the first of the keys that the row has, or "" if it has none."""
    for key in keys:
        if key in fields:
            return key
    return ""


def _find_layout(fields: Row, turns_key: str) -> tuple[str, str, str]:
    """Return the keys of a row's turns, question and answer. Each is "" if the row has no such field."""
    if "prompt" in fields and "completion" in fields:
        return turns_key, "prompt", "completion"

    question_key = _first_present(fields, QUESTION_FIELDS)
    answer_key = _first_present(fields, ANSWER_FIELDS)
    if not turns_key:
        candidates = TURN_FIELDS if question_key else (*TURN_FIELDS, *_MAY_BE_TURNS)
        for key in candidates:
            if not is_empty(fields.get(key)):
                return key, question_key, answer_key
    return turns_key, question_key, answer_key


def _take_turns(fields: dict[str, Any], turns_key: str, where: str, notes: list[Remark]) -> tuple[FlaggedTurns, Form]:
    """Remove the main fields from a row, and return their turns with the conversation's form.

    The form says how the conversation is tokenized:

    - "plain": two texts, `prompt` and `completion`, which are joined without a chat template.
    - "completion": a prompt and a single answer, of which at least one is given as turns. Only that answer is learnt.
    - "turns": anything else.

    Args:
        turns_key: the field with the turns, if the policy names one.
    """
    turns_key, question_key, answer_key = _find_layout(fields, turns_key)
    if not turns_key and not question_key:
        return [], "turns"
    prompt_is_list = bool(turns_key) or are_turns(fields[question_key], where)

    # A table stores turns as text, but an answer may also be JSON that only looks like turns. So the answer is parsed
    # only if the layout suggests turns.
    answer = fields.get(answer_key)
    if prompt_is_list or answer_key in ("completion", "chosen"):
        answer = parse_structure(answer, where)
    replies = _as_turn_list(answer, where)

    # Read the prompt, which is the field of turns, a question that is itself a list of turns, or a question in text.
    if turns_key:
        raw_turns = fields.pop(turns_key)
        prompt = read_turns(raw_turns, turns_key, where, notes)
        ends_with_answer = bool(prompt) and prompt[-1][0]["role"] == "assistant"
        if answer_key == turns_key or ends_with_answer:
            if replies and replies == parse_structure(raw_turns, where):
                fields.pop(answer_key, None)  # it only repeats the turns
            return prompt, "turns"
    elif prompt_is_list:
        prompt = [(turn, False) for turn, _ in read_turns(fields.pop(question_key), question_key, where, notes)]
    elif (question_key, answer_key) == ("prompt", "completion") and replies is None:
        return _take_plain_pair(fields, where), "plain"
    else:
        prompt = _take_question(fields, question_key, where, notes)
    if not answer_key:
        return prompt, "turns"

    # Append the answer from its own field.
    raw_answer = replies or [{"role": "assistant", "content": _pop_text(fields, answer_key, where)}]
    answer_turns = read_turns(raw_answer, answer_key, where, notes)
    fields.pop(answer_key, None)
    if _repeats_prompt(answer_turns, prompt):
        return answer_turns, "turns"
    if not turns_key and (prompt_is_list or replies) and len(answer_turns) == 1:
        return [*prompt, *answer_turns], "completion"
    return [*prompt, *answer_turns], "turns"


def _as_turn_list(value: object, where: str) -> object | None:
    """Return a list of turns as it is, and a single turn as a list. Return None for anything else."""
    if isinstance(value, str):
        return None
    for candidate in (value, [value]):
        if are_turns(candidate, where):
            return candidate
    return None


def _repeats_prompt(answer_turns: FlaggedTurns, prompt: FlaggedTurns) -> bool:
    """Return whether the answer's field holds the whole conversation, as `chosen` often does."""
    if not prompt:
        return False
    last_question, _ = prompt[-1]
    turns = [turn for turn, _ in answer_turns]
    return last_question in turns and turns[0]["role"] != "assistant"


def _take_plain_pair(fields: dict[str, Any], where: str) -> FlaggedTurns:
    """Remove the texts `prompt` and `completion` from a row, and return them as two turns."""
    prompt = _pop_text(fields, "prompt", where)
    contexts = list(_take_contexts(fields, where))
    system = pop_first_text(fields, *_SYSTEMS)
    # As in TRL, the completion continues where the prompt ends, so everything else has to go before the prompt.
    preamble = [text for text in (system, *contexts) if text.strip() not in prompt]
    question = {"role": "user", "content": "\n\n".join([*preamble, prompt])}
    answer = {"role": "assistant", "content": _pop_text(fields, "completion", where)}
    return [(question, False), (answer, True)]


def _take_question(fields: dict[str, Any], key: str, where: str, notes: list[Remark]) -> FlaggedTurns:
    """Remove a question in plain text from a row, and return it as a turn with its context, after any history."""
    texts = [_pop_text(fields, key, where), *_take_contexts(fields, where)]
    question = {"role": "user", "content": "\n\n".join(text for text in texts if text.strip())}
    return [*_take_history(fields, where, notes), (question, False)]


def _pop_text(fields: dict[str, Any], key: str, where: str) -> str:
    """Remove a field, and return it as text. Raises DataError if it is neither text nor a number."""
    value = fields.pop(key)
    if not isinstance(value, str | int | float):
        raise DataError(f"{where}: {key!r} takes text, and holds a value of another type")
    return str(value)


def _take_contexts(fields: dict[str, Any], where: str, keys: tuple[str, ...] = _CONTEXTS) -> Iterator[str]:
    """Remove and yield the texts that accompany a question."""
    for key in keys:
        if key not in fields:
            continue
        # Alpaca's input stays as it is, even if it looks like a list.
        passages = fields[key] if key == "input" else parse_structure(fields[key], where)
        if isinstance(passages, list) and all(isinstance(passage, str) for passage in passages):
            del fields[key]
            yield from passages
        elif isinstance(fields[key], list | dict):
            yield json.dumps(fields.pop(key), ensure_ascii=False)
        else:
            yield _pop_text(fields, key, where)


def _add_passages(turns: FlaggedTurns, fields: dict[str, Any], where: str) -> None:
    """Append the context fields beside a list of turns to the first question, unless a prompt already quotes them."""
    keys = tuple(key for key in _PASSAGES if key in fields and not are_turns(fields[key], where))
    if not keys:
        return
    questions = [index for index, (turn, _) in enumerate(turns) if turn["role"] == "user"]
    if not questions:
        return

    prompts = "\n".join(turn["content"] for turn, _ in turns if turn["role"] != "assistant")
    passages = "\n\n".join(text for text in _take_contexts(fields, where, keys) if text.strip() not in prompts)
    if passages:
        question, is_learnt = turns[questions[0]]
        turns[questions[0]] = ({**question, "content": f"{question['content']}\n\n{passages}"}, is_learnt)


def _take_history(fields: dict[str, Any], where: str, notes: list[Remark]) -> FlaggedTurns:
    """Remove and parse a row's history, which is a list of turns or of pairs of a question and its answer."""
    key = _first_present(fields, _HISTORIES)
    if not key:
        return []
    history = parse_structure(fields[key], where)
    if not isinstance(history, list):
        return []  # a text with this name is something else
    del fields[key]

    raw_turns: list[object] = []
    for item in history:
        match parse_structure(item, where):
            case [question, answer]:
                raw_turns += [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            case _:
                raw_turns.append(item)
    return read_turns(raw_turns, key, where, notes)


def _add_system_prompt(turns: FlaggedTurns, fields: dict[str, Any], where: str, notes: list[Remark]) -> None:
    """Move a system prompt from its own field to the front of the turns, unless they already have one."""
    if any(turn["role"] == "system" for turn, _ in turns):
        return
    content = pop_first(fields, *_SYSTEMS)
    if content is None:
        return

    match parse_structure(content, where):
        case {"parts": parts} | ([{"text": _}, *_] as parts):  # Gemini, Anthropic
            system_turns = read_turn({"role": "system", "content": parts}, where, notes)
        case _:
            system_turns = read_turn({"role": "system", "content": content}, where, notes)
    first_turn, _ = system_turns[0]
    if first_turn["content"].strip():
        turns[:0] = system_turns


def _take_tools(fields: dict[str, Any], where: str) -> list[Row]:
    for key in _TOOLS:
        tools = read_tools(fields.get(key), where)
        if tools:
            del fields[key]
            return tools
    return []


def _build_conversation(
    turns: FlaggedTurns, form: Form, fields: dict[str, Any], where: str, notes: list[Remark]
) -> Conversation | Cause:
    """Add a row's reasoning, system prompt and tools to its turns, and return the conversation or why there is none."""
    if not turns:
        return Cause.EMPTY
    if form == "plain":
        (prompt, _), (completion, _) = turns
        return Conversation((prompt, completion), (1,), form, where=where)

    last, is_learnt = turns[-1]
    if last["role"] == "assistant" and "thinking" not in last:
        turns[-1] = ({**last, **reasoning_fields(pop_first_text(fields, *REASONING_KEYS))}, is_learnt)
    _add_system_prompt(turns, fields, where, notes)
    tools = _take_tools(fields, where)

    answers = tuple(index for index, (_, is_learnt) in enumerate(turns) if is_learnt)
    if not answers:
        return Cause.NO_ANSWER
    # Turns after the last answer teach nothing.
    kept_turns = tuple(turn for turn, _ in turns[: answers[-1] + 1])
    if len(kept_turns) < len(turns):
        notes.append(_TRAILING_TURNS)
    if any(";base64," in turn["content"] for turn in kept_turns):
        notes.append(_BASE64)

    first_prompt = kept_turns[: answers[0]]
    if first_prompt and not any(turn["content"].strip() for turn in first_prompt):
        return Cause.EMPTY
    return Conversation(kept_turns, answers, form, tuple(tools), where)
