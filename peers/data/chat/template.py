"""Turns conversations into a model's tokens, and says which of them are targets.

A conversation that is longer than the context is cut behind its last whole answer that fits. If none fits, it is cut
inside the first. If no token of an answer remains, it is skipped.
"""

import json
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from peers.data.byte_tokens import CHAT_TEMPLATE, END, byte_tokenizer, byte_vocabulary
from peers.data.chat.answers import AnswerFinder
from peers.data.chat.controls import ControlTokenizer, Piece, escape_controls, pattern_of
from peers.data.chat.rendering import RefusedError, Renderer
from peers.data.chat.source import TemplateSource, read_source
from peers.data.chat.tally import Cause, ConversationTally
from peers.data.chat.turns import Conversation, Tokens, Turn
from peers.data.shards.vocabulary import read_vocabulary
from peers.data.tokens import TextTokenizer
from swarm.errors import ModelError

_NAME = "a_function_to_look_for"
_CALL = {"id": "123456789", "type": "function", "function": {"name": _NAME, "arguments": {"a": 1}}}
"""Mistral's templates want an id of nine characters."""
_REMEDY = (
    "write the rows as two texts, prompt and completion, which need none, or begin a run with "
    "`tapestry found --adopt MODEL --chat-template FILE_OR_MODEL`"
)
MAX_ANSWERS = 500
"""A conversation is cut behind so many: each is rendered with all turns before it."""
_CHARACTERS_A_TOKEN = 64
"""More than any text has on average. Text beyond so many for each token of the context is not encoded."""


@dataclass(frozen=True)
class ToolCallStyle:
    """DeepSeek's templates want OpenAI's spelling, and most others that of `transformers`."""

    no_content: str | None
    """The content of a turn that holds only calls."""
    as_json: bool
    """Whether the arguments are JSON in a text."""

    def spelled(self, turns: Sequence[Turn]) -> list[Turn]:
        made = [dict(turn) for turn in turns]
        for turn in (each for each in made if "tool_calls" in each):
            turn.update(content=turn["content"] or self.no_content, tool_calls=deepcopy(turn["tool_calls"]))
            for call in turn["tool_calls"] if self.as_json else ():
                call["function"]["arguments"] = json.dumps(call["function"]["arguments"], ensure_ascii=False)
        return list(made)


def detect_call_style(renderer: Renderer) -> ToolCallStyle | None:
    """None if the template leaves calls out or fails on them. Raises ModelError for a template beyond its limits."""
    turns = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "", "tool_calls": [_CALL]}]
    for calling in (ToolCallStyle(no_content, as_json) for no_content in ("", None) for as_json in (False, True)):
        with suppress(RefusedError):
            if _NAME in renderer.render(calling.spelled(turns)).text:
                return calling
    return None


@dataclass(frozen=True)
class _Compiled:
    answers: AnswerFinder
    calling: ToolCallStyle | None
    not_in_answers: re.Pattern[str]
    """Tokens that no text may become."""
    not_in_prompts: re.Pattern[str]
    """Also the template's other tokens, such as those around a tool's result."""


class ChatTemplate:
    """A model's tokenizer with its chat template, if it has one."""

    def __init__(self, folder: Path | None) -> None:
        """Reads a tokenizer's folder; None where tokens are bytes. Raises ModelError."""
        if folder is None:
            self._source = TemplateSource(CHAT_TEMPLATE, {"eos_token": END})
            self._words, self._end = TextTokenizer(byte_tokenizer()), byte_vocabulary()[END]
            self._words.tokenizer.encode_special_tokens = True
        else:
            self._source = read_source(folder)
            self._words, self._end = read_vocabulary(folder)
        self._controls = ControlTokenizer(self._words, self._source.named_tokens.values())
        self._special = pattern_of(self._controls.special)
        self._bos = [] if self._words.bos is None else [self._words.bos]

    @property
    def has_template(self) -> bool:
        return bool(self._source.template)

    def encode(self, conversation: Conversation, longest: int, tally: ConversationTally | None = None) -> Tokens | None:
        """At most `longest` tokens; None if the conversation is skipped. Several threads may call this at once.

        Args:
            tally: gets the conversation if it is skipped or cut.

        Raises:
            ModelError: the conversation needs a chat template, and the model has none that can be used.
        """
        where = conversation.where
        tokens, cause = None, Cause.NO_TOOLS
        answers = conversation.answers[:MAX_ANSWERS]
        kept = replace(conversation, turns=conversation.turns[: answers[-1] + 1], answers=answers)
        try:
            has_calls = any("tool_calls" in turn for turn in kept.turns)
            if not has_calls or self._for(kept).calling is not None:  # else the template would drop the calls
                tokens, cause = _fitted(*self._encoded(kept, longest * _CHARACTERS_A_TOKEN), longest)
                cause = cause or (None if answers == conversation.answers else Cause.CUT_BEHIND)
        except RefusedError as error:
            cause, where = Cause.REFUSED, f"{where}: {error}"
        if cause is not None and tally is not None:
            tally.add(cause, where, conversation.file)
        return tokens

    def text_of(self, conversation: Conversation) -> str:
        """The text that `encode` makes tokens of. Raises RefusedError or ModelError."""
        compiled = self._for(conversation)
        turns, tools = _escaped(conversation.turns, compiled), conversation.tools
        if conversation.form == "completion":
            return compiled.answers.last_answer(turns, tools).text
        return "".join(text for text, _ in compiled.answers.pieces(turns, conversation.answers, tools))

    def prompt(self, turns: Sequence[Turn]) -> list[int]:
        """The tokens of some turns, and of the beginning of an answer. Raises ModelError."""
        compiled = self._usual
        try:
            text = compiled.answers.renderer.render(_escaped(turns, compiled), asks=True).text
        except RefusedError as error:
            raise ModelError(f"the chat template refuses the prompt: {str(error)!r}") from None
        return self._controls.encode([(text, 0)])[0]

    def end_of_turn(self) -> int | None:
        """The token that ends an answer, if the template has one. Raises ModelError."""
        token = self._usual.answers.end_token
        return self._words.tokenizer.token_to_id(token) if token else None

    @cached_property
    def _usual(self) -> _Compiled:
        if not self.has_template:
            raise ModelError(f"the model has no chat template, which conversations need: {_REMEDY}")
        return self._compiled(self._source.template)

    @cached_property
    def _with_tools(self) -> _Compiled:
        return self._compiled(self._source.tool_template) if self._source.tool_template else self._usual

    def _compiled(self, template: str) -> _Compiled:
        controls = self._controls
        # Older tokenizers leave these two to their class in `transformers`.
        usual = zip(("eos_token", "bos_token"), (self._end, *self._bos), strict=False)
        named = {name: self._words.tokenizer.id_to_token(token) or "" for name, token in usual}
        answers = AnswerFinder(Renderer(template, {**named, **self._source.named_tokens}), pattern_of(controls.added))
        of_turns = controls.special | answers.turn_tokens
        of_template = {token for token in controls.added if token in template}
        return _Compiled(
            answers, detect_call_style(answers.renderer), pattern_of(of_turns), pattern_of(of_turns | of_template)
        )

    def _for(self, conversation: Conversation) -> _Compiled:
        return self._with_tools if conversation.tools else self._usual

    def _encoded(self, conversation: Conversation, most_characters: int) -> tuple[list[int], list[int], bool]:
        """The tokens, each one's answer, and whether they are the whole conversation."""
        if conversation.form == "plain":
            return self._plain(conversation, most_characters)
        compiled = self._for(conversation)
        if not compiled.answers.renders_answers:
            raise ModelError(f"the model's chat template leaves answers in plain text out: {_REMEDY}")
        turns, tools = (
            _escaped(conversation.turns, compiled),
            escape_controls(conversation.tools, compiled.not_in_prompts),
        )
        if conversation.form == "completion" and len(turns) > 1:
            prompt = compiled.answers.renderer.render(turns[:-1], tools, asks=True).text
            answer = compiled.answers.last_answer(turns, tools)
            return self._completed(prompt, answer.text, answer.start, most_characters)
        pieces, is_whole = _within(compiled.answers.pieces(turns, conversation.answers, tools), most_characters)
        return *self._controls.encode(pieces), is_whole

    def _plain(self, conversation: Conversation, most_characters: int) -> tuple[list[int], list[int], bool]:
        """Two texts, between the tokens that begin and end a text. Such tokens that the row spells count once."""
        first, last = (self._words.tokenizer.id_to_token(token) or "" for token in ((self._bos or [0])[0], self._end))
        prompt, completion = (turn["content"] for turn in conversation.turns)
        prompt = escape_controls(prompt.removeprefix(first) if self._bos else prompt, self._special)
        whole = prompt + escape_controls(completion.removesuffix(last), self._special)
        ids, answers, is_whole = self._completed(prompt, whole, len(prompt), most_characters)
        return [*self._bos, *ids, self._end], [*[0] * len(self._bos), *answers, int(is_whole)], is_whole

    def _completed(self, prompt: str, whole: str, start: int, most: int) -> tuple[list[int], list[int], bool]:
        """As in TRL, a completion is all behind the tokens that the prompt alone begins with."""
        pieces, is_whole = _within([(whole[:start], 0), (whole[start:], 1)], most)
        ids, answers = self._controls.encode(pieces)
        if 1 in answers and prompt.startswith(whole[:start]):
            alone, _ = self._controls.encode([(prompt[:most], 0)])
            same = next((at for at, pair in enumerate(zip(ids, alone, strict=False)) if pair[0] != pair[1]), len(alone))
            answers = [int(at >= same) for at in range(len(ids))]
        return ids, answers, is_whole


def _escaped(turns: Sequence[Turn], compiled: _Compiled) -> list[Turn]:
    made = [
        escape_controls(dict(turn), compiled.not_in_answers if turn["role"] == "assistant" else compiled.not_in_prompts)
        for turn in turns
    ]
    return made if compiled.calling is None else compiled.calling.spelled(made)


def _within(pieces: Iterable[Piece], most_characters: int) -> tuple[list[Piece], bool]:
    """The first characters of the pieces, and whether those are all."""
    kept: list[Piece] = []
    for text, answer in pieces:
        if text:
            kept.append((text[:most_characters], answer))
        most_characters -= len(text)
        if most_characters < 0:
            return kept, False
    return kept, True


def _fitted(ids: list[int], answers: list[int], is_whole: bool, longest: int) -> tuple[Tokens | None, Cause | None]:
    """The tokens that fit the context, and what happened to the others."""
    ends = {answer: at + 1 for at, answer in enumerate(answers) if answer and at}
    whole_ends = [end for end in ends.values() if end <= longest and (is_whole or end < len(ids))]
    if is_whole and len(whole_ends) == len(ends):
        kept, cause = longest, None if ends else Cause.NO_ANSWER
    elif whole_ends:
        kept, cause = max(whole_ends), Cause.CUT_BEHIND
    else:
        kept, cause = longest, Cause.CUT_INSIDE if any(answers[1:longest]) else Cause.TOO_LONG
    is_target = [at > 0 and answer > 0 for at, answer in enumerate(answers[:kept])]
    return Tokens(ids[:kept], is_target) if any(is_target) else None, cause
