"""Finds the answers in a rendered conversation.

A template with generation marks says where they are, and `conventions.py` does for some others. For any other, each
answer is rendered as the last turn. It begins behind the generation prompt, and ends with the token that ends the turn.

Some templates rewrite earlier answers, such as by dropping their reasoning. Each answer then stands as the model writes
it.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from os.path import commonprefix
from typing import Any

from peers.data.chat.controls import Piece
from peers.data.chat.conventions import convention_of
from peers.data.chat.conversation import Turn
from peers.data.chat.rendering import RefusedError, Renderer
from swarm.errors import ModelError

Tools = Sequence[Mapping[str, Any]]
_STAND_IN = "\ufdd1x\ufdd1"
"""Content that shows where a template puts a turn."""
_ASKED: Turn = {"role": "user", "content": "a"}
_ANSWERED: Turn = {"role": "assistant", "content": _STAND_IN}


@dataclass(frozen=True)
class _Answer:
    """An answer in the text that it is the last turn of."""

    turn: int
    text: str
    start: int
    end: int


class Answers:
    """A template's way with the assistant's turns."""

    def __init__(self, renderer: Renderer, added: re.Pattern[str]) -> None:
        """`added` matches the tokenizer's added tokens. Raises ModelError if the template fails on plain turns."""
        self.renderer = renderer
        self._added = added
        self._convention = convention_of(renderer.source)
        try:
            last = renderer.render([_ASKED, _ANSWERED]).text
            earlier = renderer.render([_ASKED, _ANSWERED, _ASKED]).text
            asked, prompt = (renderer.render([_ASKED], asks=asks).text for asks in (False, True))
        except RefusedError as error:
            raise ModelError(f"the chat template fails on a question with its answer: {str(error)!r}") from None
        self.are_rendered = _STAND_IN in last
        closing, following = (text.partition(_STAND_IN)[2] for text in (last, earlier))
        self.turn_tokens = frozenset([*added.findall(following), *added.findall(prompt, _shared(asked, prompt))[:1]])
        """The added tokens that begin and end turns."""
        # Some templates end a turn with two tokens. Others always go on with the next answer's beginning.
        ends = [] if asked == prompt else list(added.finditer(closing, 0, _shared(closing, following)))
        end = ends[-1] if ends else added.search(closing)
        first = added.search(following)
        self._behind = closing[end.end() :] if end else ""
        self._next = first.group() if first and not end and following[: first.start()] == closing else ""
        """The token that begins a user's turn, if only that shows the end of an answer."""
        self.end_token = end.group() if end else self._next
        """Empty if the template ends answers with plain text."""
        self._earlier_end = self.end_token if ends or not first else first.group() if self.end_token else ""
        self._closing = closing

    def pieces(self, turns: Sequence[Turn], answers: Sequence[int], tools: Tools) -> Iterable[Piece]:
        """The conversation's text in pieces. Raises RefusedError, or ModelError for a template beyond its limits."""
        spoken = [number for number, turn in enumerate(turns) if turn["role"] == "assistant"]
        text, spans = "", list[tuple[int, int]]()
        if self.renderer.has_marks:
            whole = self.renderer.render(turns, tools)
            text, spans = whole.text, whole.marked
        elif self._convention is not None:
            if self._convention.as_written:
                text = "".join(piece for piece, _ in self._by_prefixes(turns, spoken, tools))
            elif hidden := self._convention.hidden:
                masked = [_with_content(turn, hidden, _STAND_IN) for turn in turns]
                text = self._ended(masked, tools).replace(_STAND_IN, hidden)
            else:
                text = self._ended(turns, tools)
            spans = self._convention.spans(text)
        if spans and list(answers) == spoken:
            return _cut(text, spans)
        if len(spans) == len(spoken):
            return _cut(text, [span for turn, span in zip(spoken, spans, strict=True) if turn in answers])
        return self._by_prefixes(turns, answers, tools)

    def _ended(self, turns: Sequence[Turn], tools: Tools) -> str:
        """Turns as text, with the token that ends the last one."""
        text = self.renderer.render(turns, tools).text
        if not self._next or "tool_calls" not in turns[-1]:
            return text + self._next
        answered = self.renderer.render([*turns, {"role": "tool", "content": ""}], tools).text
        found = self._added.search(answered, _shared(text, answered))
        return text + (found.group() if found else self._next)

    def _by_prefixes(self, turns: Sequence[Turn], answers: Sequence[int], tools: Tools) -> Iterator[Piece]:
        before: _Answer | None = None
        for number, turn in enumerate(answers, 1):
            answer = self.last_answer(turns[: turn + 1], tools)
            begin = 0 if before is None else self._end_of(before, answer, turns, tools)
            yield answer.text[begin : answer.start], 0
            yield answer.text[answer.start : answer.end], number
            before = answer
        if before is not None:
            yield before.text[before.end :], 0

    def last_answer(self, turns: Sequence[Turn], tools: Tools) -> _Answer:
        """Raises RefusedError, or ModelError for a template beyond its limits."""
        render, last = self.renderer.render, len(turns) - 1
        text = self._ended(turns, tools)
        prompt = render(turns[:last], tools, asks=True).text if last else ""
        start = len(prompt)
        if not last or not text.startswith(prompt):
            start = self._start_of(text, prompt, turns, tools)
        is_usual = self._behind and text.endswith(self._behind)
        end = len(text) - len(self._behind) if is_usual else len(text.rstrip() if self.end_token else text)
        if end <= start:
            raise RefusedError("an answer is left out")
        return _Answer(last, text, start, end)

    def _start_of(self, text: str, prompt: str, turns: Sequence[Turn], tools: Tools) -> int:
        """Where the last turn begins, if the generation prompt is not the way in which the template begins it."""
        other = self.renderer.render([*turns[:-1], _ANSWERED], tools).text
        latest = len(text[: _shared(text, other)].rstrip(" "))  # the model writes the space before its first word
        if not prompt:
            return latest
        shared = _shared(text, prompt)
        # The prompt may end otherwise, as with "<think>". If it differs earlier, questions must not become targets.
        is_behind_turns = shared >= _shared(prompt, self.renderer.render(turns[:-1], tools).text)
        return min(shared, latest) if is_behind_turns else latest

    def _end_of(self, before: _Answer, answer: _Answer, turns: Sequence[Turn], tools: Tools) -> int:
        """Where the answer before ends in the text of this answer."""
        if answer.text.startswith(before.text[: before.end]):
            return before.end
        following = before.turn + 1
        changed = [*turns[:following], {**turns[following], "content": _STAND_IN}, *turns[following + 1 :]]
        inside = _shared(answer.text, self.renderer.render(changed[: answer.turn + 1], tools).text)
        inside = min(inside, answer.start)
        own = self._added.findall(before.text, before.start, before.end)[-1:] if self.end_token else [self._closing]
        endings = filter(None, (self._earlier_end, *own))
        ends = [at + len(ending) for ending in endings if (at := answer.text.rfind(ending, 0, inside)) >= 0]
        if not ends:
            raise RefusedError("it rewrites earlier answers, and nothing ends them")
        return max(ends)


def _with_content(turn: Turn, old: str, new: str) -> Turn:
    return {**turn, "content": turn["content"] and turn["content"].replace(old, new)}


def _shared(one: str, other: str) -> int:
    """The length of the common beginning."""
    return len(commonprefix([one, other]))  # noqa: RUF071  # texts, not paths


def _cut(text: str, spans: Sequence[tuple[int, int]]) -> Iterator[Piece]:
    at, number = 0, 0
    for start, end in spans:
        if end > at:
            number += start > at or not number  # marks that touch are one answer
            yield text[at:start], 0
            yield text[max(at, start) : end], number
            at = end
    yield text[at:], 0
