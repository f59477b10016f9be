"""Finds the answers in a conversation that a chat template has rendered as text, because only they count in the loss.

A *turn* is one message, and an *answer* is a turn of the assistant. The tokens that count in the loss are *targets*.
The *generation prompt* is the text with which a template opens an answer, such as "<|im_start|>assistant".

There are three methods, in order of preference:

1. The template encloses its answers in `{% generation %}` tags.
2. The template is a well-known one, for which a `Convention` gives the same targets as TRL, Hugging Face's library for
   fine-tuning.
3. The conversation is rendered once for each answer, cut off after it. The answer then begins after the generation
   prompt, and ends with the token that ends the turn.

Some templates rewrite earlier answers, for example by dropping their reasoning. With the third method, each answer
still appears as the model would write it.

A tokenizer's *added* tokens are those that it matches whole, such as "<|im_end|>".
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from peers.data.chat.controls import Piece
from peers.data.chat.conventions import Convention, Span, find_convention
from peers.data.chat.conversation import Turn
from peers.data.chat.rendering import RefusedError, Renderer
from swarm.errors import ModelError

Tools = Sequence[Mapping[str, Any]]
_PLACEHOLDER = "\ufdd1x\ufdd1"
"""Content that no user's text contains, and that therefore shows where a template puts a turn."""
_PROBE_QUESTION: Turn = {"role": "user", "content": "a"}
_PROBE_ANSWER: Turn = {"role": "assistant", "content": _PLACEHOLDER}


@dataclass(frozen=True)
class _Answer:
    """An answer, located in the rendering of the conversation up to and including it."""

    turn: int
    """The answer's index among the turns."""
    text: str
    start: int
    end: int


@dataclass(frozen=True)
class _Ending:
    """The way in which a template ends an answer. A field is "" if the template has no such text or token."""

    closing: str
    """All text after the content of an answer that is the last turn."""
    token: str
    """The token that ends such an answer."""
    trailer: str
    """The text after that token."""
    earlier_token: str
    """The token that ends an answer which is not the last turn."""
    next_turn_token: str
    """The token that begins a user's turn, if nothing else shows that an answer has ended. It is then `token` too."""


def _find_ending(closing: str, following: str, added: re.Pattern[str], *, has_generation_prompt: bool) -> _Ending:
    r"""Work out how a template ends an answer, from the text that it writes after the answer's content.

    Args:
        closing: that text if the answer is the last turn, such as "<|im_end|>\n".
        following: that text if a question comes next, such as "<|im_end|>\n<|im_start|>user\na<|im_end|>\n".
        added: matches the strings of the tokenizer's added tokens.
        has_generation_prompt: whether asking for a generation prompt changes the text.
    """
    # Some templates end a turn with two tokens, so we take the last one that both cases share. That would be wrong
    # for templates that always continue with the next answer's beginning, even without a generation prompt.
    shared_ends: list[re.Match[str]] = []
    if has_generation_prompt:
        shared_ends = list(added.finditer(closing, 0, _common_length(closing, following)))
    end = shared_ends[-1] if shared_ends else added.search(closing)
    first_following = added.search(following)

    token = ""
    trailer = ""
    next_turn_token = ""
    if end:
        token = end.group()
        trailer = closing[end.end() :]
    elif first_following and following[: first_following.start()] == closing:
        next_turn_token = first_following.group()
        token = next_turn_token

    earlier_token = token
    if token and first_following and not shared_ends:
        earlier_token = first_following.group()
    return _Ending(closing, token, trailer, earlier_token, next_turn_token)


class AnswerFinder:
    """Locates the assistant's turns in the text that one chat template renders."""

    def __init__(self, renderer: Renderer, added: re.Pattern[str]) -> None:
        """Render a few tiny conversations, to learn how the template begins and ends an answer.

        Args:
            added: matches the strings of the tokenizer's added tokens.

        Raises:
            ModelError: the template fails on plain turns.
        """
        self.renderer = renderer
        self._added = added
        self._convention = find_convention(renderer.source)

        try:
            with_last_answer = renderer.render([_PROBE_QUESTION, _PROBE_ANSWER]).text
            with_earlier_answer = renderer.render([_PROBE_QUESTION, _PROBE_ANSWER, _PROBE_QUESTION]).text
            question = renderer.render([_PROBE_QUESTION]).text
            prompt = renderer.render([_PROBE_QUESTION], add_generation_prompt=True).text
        except RefusedError as error:
            raise ModelError(f"the chat template fails on a question with its answer: {str(error)!r}") from None
        self.renders_answers = _PLACEHOLDER in with_last_answer
        """Whether the content of an answer appears in the text at all."""

        closing = with_last_answer.partition(_PLACEHOLDER)[2]
        following = with_earlier_answer.partition(_PLACEHOLDER)[2]
        prompt_tokens = added.findall(prompt, _common_length(question, prompt))
        self.turn_tokens = frozenset([*added.findall(following), *prompt_tokens[:1]])
        """The added tokens that begin and end turns."""
        self._ending = _find_ending(closing, following, added, has_generation_prompt=question != prompt)

    @property
    def end_token(self) -> str:
        """The token that ends an answer, or "" if the template ends answers with plain text."""
        return self._ending.token

    def pieces(self, turns: Sequence[Turn], answers: Sequence[int], tools: Tools) -> Iterable[Piece]:
        """Render a conversation, and cut its text into pieces, each with the number of its answer or 0 outside one.

        Args:
            answers: the indices of the assistant's turns that are to be learnt.

        Raises:
            RefusedError: the template fails on these turns.
            ModelError: the template exceeds a limit.
        """
        assistant_turns = [index for index, turn in enumerate(turns) if turn["role"] == "assistant"]
        text = ""
        spans: list[Span] = []
        if self.renderer.has_generation_tags:
            rendered = self.renderer.render(turns, tools)
            text = rendered.text
            spans = rendered.generation_spans
        elif self._convention is not None:
            text = self._render_by_convention(self._convention, turns, assistant_turns, tools)
            spans = self._convention.spans(text)

        if spans and list(answers) == assistant_turns:
            return _cut_at_spans(text, spans)
        # If only some answers are learnt, the spans are usable only if there is exactly one for each turn.
        if len(spans) == len(assistant_turns):
            learnt_spans = [span for turn, span in zip(assistant_turns, spans, strict=True) if turn in answers]
            return _cut_at_spans(text, learnt_spans)
        return self._pieces_by_prefixes(turns, answers, tools)

    def last_answer(self, turns: Sequence[Turn], tools: Tools) -> _Answer:
        """Render turns of which the last is an answer, and locate that answer. Raises as `pieces` does."""
        last = len(turns) - 1
        text = self._render_with_end(turns, tools)
        prompt = self.renderer.render(turns[:last], tools, add_generation_prompt=True).text if last else ""
        start = len(prompt)
        if not last or not text.startswith(prompt):
            start = self._find_start(text, prompt, turns, tools)

        if self._ending.trailer and text.endswith(self._ending.trailer):
            end = len(text) - len(self._ending.trailer)
        elif self.end_token:
            end = len(text.rstrip())
        else:
            end = len(text)
        if end <= start:
            raise RefusedError("an answer is left out")
        return _Answer(last, text, start, end)

    def _render_by_convention(
        self, convention: Convention, turns: Sequence[Turn], assistant_turns: Sequence[int], tools: Tools
    ) -> str:
        """Return the text that TRL's training template would render."""
        if convention.keeps_reasoning:
            return "".join(piece for piece, _ in self._pieces_by_prefixes(turns, assistant_turns, tools))
        if not convention.reasoning_end:
            return self._render_with_end(turns, tools)

        # Disguise the end of the reasoning while rendering, so that the template keeps what comes before it.
        disguised = [dict(turn) for turn in turns]
        for turn in disguised:
            if turn["content"]:
                turn["content"] = turn["content"].replace(convention.reasoning_end, _PLACEHOLDER)
        return self._render_with_end(disguised, tools).replace(_PLACEHOLDER, convention.reasoning_end)

    def _render_with_end(self, turns: Sequence[Turn], tools: Tools) -> str:
        """Render the turns, and append the token that ends the last one if the template leaves it to the next turn."""
        text = self.renderer.render(turns, tools).text
        if not self._ending.next_turn_token or "tool_calls" not in turns[-1]:
            return text + self._ending.next_turn_token

        # A tool call is followed by the tool's result, which may begin with another token than a user's turn.
        with_result = self.renderer.render([*turns, {"role": "tool", "content": ""}], tools).text
        result_token = self._added.search(with_result, _common_length(text, with_result))
        return text + (result_token.group() if result_token else self._ending.next_turn_token)

    def _pieces_by_prefixes(self, turns: Sequence[Turn], answers: Sequence[int], tools: Tools) -> Iterator[Piece]:
        """Yield each answer, and the text since the previous one, from the rendering in which it is the last turn."""
        previous: _Answer | None = None
        for number, turn in enumerate(answers, 1):
            answer = self.last_answer(turns[: turn + 1], tools)
            begin = 0 if previous is None else self._find_previous_end(previous, answer, turns, tools)
            yield answer.text[begin : answer.start], 0
            yield answer.text[answer.start : answer.end], number
            previous = answer
        if previous is not None:
            yield previous.text[previous.end :], 0

    def _find_start(self, text: str, prompt: str, turns: Sequence[Turn], tools: Tools) -> int:
        """Return where the last turn begins in `text`, if the template does not begin it with the generation prompt."""
        # The answer begins at the latest where the text would change if the answer had other content.
        with_other_content = self.renderer.render([*turns[:-1], _PROBE_ANSWER], tools).text
        unchanged = text[: _common_length(text, with_other_content)]
        latest = len(unchanged.rstrip(" "))  # the model writes the space before its first word
        if not prompt:
            return latest

        # The prompt may merely end differently, as with "<think>". If it already differs within the earlier turns, it
        # is no guide, because questions must not become targets.
        prompt_length = _common_length(text, prompt)
        earlier_turns_length = _common_length(prompt, self.renderer.render(turns[:-1], tools).text)
        if prompt_length >= earlier_turns_length:
            return min(prompt_length, latest)
        return latest

    def _find_previous_end(self, previous: _Answer, answer: _Answer, turns: Sequence[Turn], tools: Tools) -> int:
        """Return where the previous answer ends in the text of `answer`."""
        if answer.text.startswith(previous.text[: previous.end]):
            return previous.end

        # The template has rewritten the previous answer, so its old offsets are useless. Render the conversation again
        # with other content in the turn after it. The two texts first differ where that content begins.
        next_index = previous.turn + 1
        changed_turns = list(turns[: answer.turn + 1])
        changed_turns[next_index] = {**turns[next_index], "content": _PLACEHOLDER}
        changed_text = self.renderer.render(changed_turns, tools).text
        limit = min(_common_length(answer.text, changed_text), answer.start)

        # The previous answer ends with the last possible ending before that content.
        if self.end_token:
            own_endings = self._added.findall(previous.text, previous.start, previous.end)[-1:]
        else:
            own_endings = [self._ending.closing]
        ends: list[int] = []
        for ending in (self._ending.earlier_token, *own_endings):
            offset = answer.text.rfind(ending, 0, limit)
            if ending and offset >= 0:
                ends.append(offset + len(ending))
        if not ends:
            raise RefusedError("it rewrites earlier answers, and nothing ends them")
        return max(ends)


def _common_length(first: str, second: str) -> int:
    """Return the length of the common prefix of two texts."""
    for index, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return index
    return min(len(first), len(second))


def _cut_at_spans(text: str, spans: Sequence[Span]) -> Iterator[Piece]:
    """Cut a text into pieces, of which those within the spans are answers. Spans that touch are one answer."""
    offset = 0
    number = 0
    for start, end in spans:
        if end <= offset:
            continue
        if start > offset or number == 0:
            number += 1
        yield text[offset:start], 0
        yield text[max(offset, start) : end], number
        offset = end
    yield text[offset:], 0
