"""Turns one row of a data file into a conversation, whichever of the usual layouts it has.

A *row* is one object of a JSON file or one line of a table, and a *turn* is one message of a conversation. A row may
have any of these layouts. If it has several, the first that is not null counts.

    prompt, completion            two texts, or two lists of turns
    messages                      [{"role": ..., "content": ...}, ...]
    conversations                 [{"from": ..., "value": ...}, ...], as in ShareGPT
    instruction, output           as in Alpaca, or a question and its answer under other usual names

Further fields may hold a system prompt, context, history, tools, reasoning, and *loss flags* that say whether to learn
the row. The `pop` functions remove each field from the row as they read it, so that the fields left over can be
reported to the data's owner as unread. They return `FlaggedTurns`: pairs of a turn and whether it is to be learnt.
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from peers.data.chat.conversation import Conversation, Form
from peers.data.chat.tally import Cause
from peers.data.chat.turns import (
    LABEL_KEY,
    LOSS_FLAG_KEYS,
    REASONING_KEYS,
    ROW_WITH_FALSE_LABEL,
    FlaggedTurns,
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
from peers.documents.remarks import Remark
from swarm.errors import DataError

MAY_BE_TURNS = ("contents", "chosen")
"""Fields that hold turns in some data sets, and text in others."""
_PASSAGE_FIELDS = ("context", "contexts", "passage")
_CONTEXT_FIELDS = ("question", "input", *_PASSAGE_FIELDS)
_SYSTEM_FIELDS = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
_HISTORY_FIELDS = ("history", "chat_history")
_TOOL_FIELDS = ("tools", "functions")
_MEDIA_FIELDS = ("image", "images", "image_url", "image_path", "video", "videos", "audio", "audios")
MAIN_FIELDS = (*TURN_FIELDS, *MAY_BE_TURNS, *QUESTION_FIELDS, *ANSWER_FIELDS)
COLUMNS = frozenset(
    (*MAIN_FIELDS, *_CONTEXT_FIELDS, *_SYSTEM_FIELDS, *_HISTORY_FIELDS, *_TOOL_FIELDS, *REASONING_KEYS, *LOSS_FLAG_KEYS)
)
"""All fields that any layout reads."""
_SKIPPING_FIELD = Remark("fields for which rows are skipped", "rename a field that means something else")
_BASE64 = Remark("conversations with a `data:` address in base64, which is kept", "take pictures out of their turns")
_TRAILING_TURNS = Remark("conversations whose turns behind the last answer to learn are left out")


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

    media = [key for key in _MEDIA_FIELDS if not is_empty(fields.get(key))]
    if media:
        notes += [_SKIPPING_FIELD._replace(field=key) for key in media]
        return Cause.MEDIA
    forbidding_flags = pop_loss_flags(fields)
    if forbidding_flags:
        for key in forbidding_flags:
            notes.append(ROW_WITH_FALSE_LABEL if key == LABEL_KEY else _SKIPPING_FIELD._replace(field=key))
        return Cause.MARKED

    field_value = value_at(row, field)
    turns_field = ""
    if are_turns(field_value, where):
        turns_field = field
        fields[field.lower()] = field_value
    elif not has_chat_fields(row) and not is_empty(field_value) and row.keys().isdisjoint(MAY_BE_TURNS):
        raise DataError(f"{where}: {REQUIRED_FIELDS_HINT}, and this row has {format_names(row)}: rename its fields")

    turns, form = _pop_turns(fields, _find_layout(fields, turns_field.lower()), where, notes)
    contents = [turn["content"] for turn, _ in turns]
    _add_passages(turns, fields, where)
    result = _build_conversation(turns, form, fields, where, notes)
    if turns:
        first_turn, _ = turns[0]
        contents.append(first_turn["content"])  # a system prompt may have been inserted

    notes += unread_field_remarks(_leftover_fields(fields, row, contents), turns_field)
    return result


def _leftover_fields(fields: Row, row: Row, turn_contents: Sequence[str]) -> dict[str, Any]:
    """Return the fields that nothing has read, under the names that they have in the original row."""
    original_names = {name.strip().lower(): name for name in row}
    leftover: dict[str, Any] = {}
    for key, value in fields.items():
        if value not in turn_contents:  # many data sets repeat a turn in a field of its own, which is no loss
            leftover[key if key in row else original_names.get(key, key)] = value
    return leftover


def _has_value(value: object) -> bool:
    return not is_null(value) and value not in ("", [], {})


def _first_present(fields: Row, keys: Sequence[str]) -> str:
    """Return the first of the keys that the row has, or "" if it has none."""
    for key in keys:
        if key in fields:
            return key
    return ""


class _Layout(NamedTuple):
    """The names of a row's main fields. Each is "" if the row has no such field."""

    turns_key: str
    question_key: str
    answer_key: str


def _find_layout(fields: Row, turns_key: str) -> _Layout:
    """Return the layout of a row. `turns_key` is the field with the turns, if the policy names one."""
    if "prompt" in fields and "completion" in fields:
        return _Layout(turns_key, "prompt", "completion")

    question_key = _first_present(fields, QUESTION_FIELDS)
    answer_key = _first_present(fields, ANSWER_FIELDS)
    if not turns_key:
        candidates = TURN_FIELDS if question_key else (*TURN_FIELDS, *MAY_BE_TURNS)
        for key in candidates:
            if not is_empty(fields.get(key)):
                return _Layout(key, question_key, answer_key)
    return _Layout(turns_key, question_key, answer_key)


def _pop_turns(fields: dict[str, Any], layout: _Layout, where: str, notes: list[Remark]) -> tuple[FlaggedTurns, Form]:
    """Remove the main fields from a row, and return their turns with the conversation's form.

    The form says how the conversation is tokenized:

    - "plain": two texts, `prompt` and `completion`, which are joined without a chat template.
    - "completion": a prompt and a single answer, of which at least one is given as turns. Only that answer is learnt.
    - "turns": anything else.
    """
    if layout.turns_key:
        return _pop_turn_list(fields, layout, where, notes), "turns"
    if layout.question_key:
        return _pop_question_and_answer(fields, layout, where, notes)
    return [], "turns"


def _pop_turn_list(fields: dict[str, Any], layout: _Layout, where: str, notes: list[Remark]) -> FlaggedTurns:
    """Remove a row's list of turns. If it ends without an answer, append the answer from its own field."""
    turns_key, _, answer_key = layout
    replies = _as_turn_list(parse_structure(fields.get(answer_key), where), where)
    raw_turns = fields.pop(turns_key)
    turns = read_turns(raw_turns, turns_key, where, notes)

    ends_with_answer = bool(turns) and turns[-1][0]["role"] == "assistant"
    if answer_key == turns_key or ends_with_answer:
        if replies and replies == parse_structure(raw_turns, where):
            fields.pop(answer_key, None)  # it only repeats the turns
        return turns
    if not answer_key:
        return turns

    answer_turns = _pop_answer(fields, answer_key, replies, where, notes)
    return answer_turns if _repeats_prompt(answer_turns, turns) else [*turns, *answer_turns]


def _pop_question_and_answer(
    fields: dict[str, Any], layout: _Layout, where: str, notes: list[Remark]
) -> tuple[FlaggedTurns, Form]:
    """Remove a row's question and its answer, each of which is either a text or a list of turns."""
    _, question_key, answer_key = layout
    prompt_is_list = are_turns(fields[question_key], where)

    # A table stores turns as text, but an answer may also be JSON that only looks like turns. So the answer is parsed
    # only if the layout suggests turns.
    answer = fields.get(answer_key)
    if prompt_is_list or answer_key in ("completion", "chosen"):
        answer = parse_structure(answer, where)
    replies = _as_turn_list(answer, where)

    if prompt_is_list:
        prompt = [(turn, False) for turn, _ in read_turns(fields.pop(question_key), question_key, where, notes)]
    elif (question_key, answer_key) == ("prompt", "completion") and replies is None:
        return _pop_plain_pair(fields, where), "plain"
    else:
        prompt = _pop_question(fields, question_key, where, notes)
    if not answer_key:
        return prompt, "turns"

    answer_turns = _pop_answer(fields, answer_key, replies, where, notes)
    if _repeats_prompt(answer_turns, prompt):
        return answer_turns, "turns"
    is_completion = (prompt_is_list or replies) and len(answer_turns) == 1
    return [*prompt, *answer_turns], "completion" if is_completion else "turns"


def _pop_answer(fields: dict[str, Any], key: str, replies: object, where: str, notes: list[Remark]) -> FlaggedTurns:
    """Remove the field with the answer. `replies` is its content as a list of turns, or None if it is a text."""
    raw_turns = replies or [{"role": "assistant", "content": _pop_text(fields, key, where)}]
    turns = read_turns(raw_turns, key, where, notes)
    fields.pop(key, None)
    return turns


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


def _pop_plain_pair(fields: dict[str, Any], where: str) -> FlaggedTurns:
    """Remove the texts `prompt` and `completion` from a row, and return them as two turns."""
    prompt = _pop_text(fields, "prompt", where)
    contexts = list(_pop_contexts(fields, where))
    system = pop_first_text(fields, *_SYSTEM_FIELDS)
    # As in TRL, the completion continues where the prompt ends, so everything else has to go before the prompt.
    preamble = [text for text in (system, *contexts) if text.strip() not in prompt]
    question = {"role": "user", "content": "\n\n".join([*preamble, prompt])}
    answer = {"role": "assistant", "content": _pop_text(fields, "completion", where)}
    return [(question, False), (answer, True)]


def _pop_question(fields: dict[str, Any], key: str, where: str, notes: list[Remark]) -> FlaggedTurns:
    """Remove a question in plain text from a row, and return it as a turn with its context, after any history."""
    texts = [_pop_text(fields, key, where), *_pop_contexts(fields, where)]
    question = {"role": "user", "content": "\n\n".join(text for text in texts if text.strip())}
    return [*_pop_history(fields, where, notes), (question, False)]


def _pop_text(fields: dict[str, Any], key: str, where: str) -> str:
    """Remove a field, and return it as text. Raises DataError if it is neither text nor a number."""
    value = fields.pop(key)
    if not isinstance(value, str | int | float):
        raise DataError(f"{where}: {key!r} takes text, and holds a value of another type")
    return str(value)


def _pop_contexts(fields: dict[str, Any], where: str, keys: tuple[str, ...] = _CONTEXT_FIELDS) -> Iterator[str]:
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
    keys = tuple(key for key in _PASSAGE_FIELDS if key in fields and not are_turns(fields[key], where))
    if not keys:
        return
    questions = [index for index, (turn, _) in enumerate(turns) if turn["role"] == "user"]
    if not questions:
        return

    prompts = "\n".join(turn["content"] for turn, _ in turns if turn["role"] != "assistant")
    passages = "\n\n".join(text for text in _pop_contexts(fields, where, keys) if text.strip() not in prompts)
    if passages:
        question, is_learnt = turns[questions[0]]
        turns[questions[0]] = ({**question, "content": f"{question['content']}\n\n{passages}"}, is_learnt)


def _pop_history(fields: dict[str, Any], where: str, notes: list[Remark]) -> FlaggedTurns:
    """Remove and parse a row's history, which is a list of turns or of pairs of a question and its answer."""
    key = _first_present(fields, _HISTORY_FIELDS)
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
    content = pop_first(fields, *_SYSTEM_FIELDS)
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


def _pop_tools(fields: dict[str, Any], where: str) -> list[Row]:
    for key in _TOOL_FIELDS:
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
    tools = _pop_tools(fields, where)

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
