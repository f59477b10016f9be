"""Finds the answers in a rendered conversation.

A template with generation marks says where they are, and TRL's conventions do for some others. For any other, each
answer is rendered as the last turn. It begins behind the generation prompt, and ends with the token that ends the turn.

Some templates rewrite earlier answers, such as by dropping their reasoning. Each answer then stands as the model writes
it.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from os.path import commonprefix
from typing import Any

from peers.data.chat.controls import Piece
from peers.data.chat.rendering import RefusedError, Renderer
from peers.data.chat.turns import Turn
from swarm.errors import ModelError

Tools = Sequence[Mapping[str, Any]]
_STAND_IN = "\ufdd1x\ufdd1"
"""Content that shows where a template puts a turn."""
_ASKED: Turn = {"role": "user", "content": "a"}
_ANSWERED: Turn = {"role": "assistant", "content": _STAND_IN}


@dataclass(frozen=True)
class Convention:
    """The targets that TRL takes with some well-known chat templates, so that a peer needs no TRL to take the same.

    TRL puts a training template with generation marks in place of each of these. The marks enclose a little more than
    the answer, such as the line end behind it. A pattern finds the same characters: a user's text cannot hold its
    tokens. Other templates that TRL replaces get its targets from their prefixes. `test_chat_trl.py` compares all with
    TRL itself.
    """

    pattern: str
    """Matches the targets of one of the assistant's turns."""
    as_written: bool = False
    """Whether each answer stands as it does when it is the last turn, with its reasoning."""
    hidden: str = ""
    """The end of the reasoning, if the template drops all before it from every answer."""

    def spans(self, text: str) -> list[tuple[int, int]]:
        return [found.span() for found in re.finditer(self.pattern, text, re.DOTALL)]


_CHATML = Convention(r"(?<=<\|im_start\|>assistant\n).*?<\|im_end\|>\n")
_CHATML_AS_WRITTEN = Convention(_CHATML.pattern, as_written=True)
_QWEN2 = Convention(r"(?<=<\|im_start\|>assistant).*?<\|im_end\|>\n")
_GEMMA = Convention(r"(?<=<start_of_turn>model\n).*?<end_of_turn>\n")
_DIFFUSION_GEMMA = Convention(r"(?<=<\|turn>model\n).*?(?:<turn\|>\n|(?=<\|tool_response>))")
_PHI = Convention(r"(?<=<\|assistant\|>\n).*?<\|end\|>\n(?:<[^<>]+>\Z)?")
_DEEPSEEK = Convention(
    r"<\uff5c(?:Assistant|tool\u2581outputs\u2581end)\uff5c>.*?"
    r"(?:<\uff5cend\u2581of\u2581sentence\uff5c>|(?=<\uff5ctool\u2581outputs\u2581begin\uff5c>)|\Z)"
)
_DEEPSEEK_R1 = Convention(_DEEPSEEK.pattern, hidden="</think>")
_GLM = Convention(r"(?<=<\|assistant\|>).*?<\|(?:user|observation)\|>")
_GPT_OSS = Convention(
    r"(?:<\|start\|>assistant<\|channel\|>analysis.*?<\|end\|>)?<\|start\|>assistant.*?<\|(?:end|return|call)\|>"
)
_MUSE = Convention(r"<\|start\|>assistant.*?<\|eot\|>")
_BY_DIGEST = {
    "cef187400d62a595": _CHATML,  # lfm2
    "5504d163d879bfb6": _CHATML,  # lfm2_v2
    "a0bc6f6fc7a29a80": _CHATML,  # qwen2_5_vl
    "64f85b198065d0fb": _CHATML,  # qwen3_instruct_2507
    "3636d0f0bd6bef02": _CHATML,  # qwen3_vl
    "ab7813c3abdd9cb6": _CHATML,  # nemotron_3_nano
    "575fb74f54ed264d": _CHATML,  # nemotron_3_super
    "82753bef5cedc493": _CHATML,  # nemotron_3_ultra
    "58933db77d3099b4": _CHATML,  # nemotron_3_5_lightning
    "a55ee1b1660128b7": _CHATML_AS_WRITTEN,  # qwen3
    "273d8e0e683b8850": _CHATML_AS_WRITTEN,  # qwen3_5_nothink
    "a4aee8afcf2e0711": _CHATML_AS_WRITTEN,  # qwen3_5_think
    "e84f32a23fdda276": _CHATML_AS_WRITTEN,  # qwen3_6
    "c3cf9e34abf4f9e3": _CHATML_AS_WRITTEN,  # qwen3_8
    "cd8e9439f0570856": _QWEN2,  # qwen2_5
    "ecd6ae513fe103f0": _GEMMA,  # gemma
    "7de1c58e208eda46": _GEMMA,  # gemma3
    "9aeb7eac68ad87bb": _DIFFUSION_GEMMA,  # diffusion_gemma
    "dcaee66df77bfbb7": _PHI,  # phi3
    "78d976a442bcde2f": _PHI,  # phi3_5
    "563b1ce7d61d50a9": _DEEPSEEK,  # deepseekv3
    "56a1447ad31926fd": _DEEPSEEK_R1,  # deepseek_r1_distill
    "44f815868bf02fa4": _GLM,  # glm4moe
    "a4c9919cbbd4acdd": _GPT_OSS,  # gptoss
    "cfc67e5f349f3769": _MUSE,  # muse_glimmer
}
"""By the beginning of the template's SHA-256, with its name in TRL 1.16. TRL, too, knows only the exact text."""


@dataclass(frozen=True)
class _Answer:
    """An answer in the text that it is the last turn of."""

    turn: int
    text: str
    start: int
    end: int


class AnswerFinder:
    """A template's way with the assistant's turns."""

    def __init__(self, renderer: Renderer, added: re.Pattern[str]) -> None:
        """`added` matches the tokenizer's added tokens. Raises ModelError if the template fails on plain turns."""
        self.renderer = renderer
        self._added = added
        self._convention = _BY_DIGEST.get(hashlib.sha256(renderer.source.encode("utf-8", "replace")).hexdigest()[:16])
        try:
            last = renderer.render([_ASKED, _ANSWERED]).text
            earlier = renderer.render([_ASKED, _ANSWERED, _ASKED]).text
            asked, prompt = (renderer.render([_ASKED], asks=asks).text for asks in (False, True))
        except RefusedError as error:
            raise ModelError(f"the chat template fails on a question with its answer: {str(error)!r}") from None
        self.renders_answers = _STAND_IN in last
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
                masked = [
                    {**turn, "content": turn["content"] and turn["content"].replace(hidden, _STAND_IN)}
                    for turn in turns
                ]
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
