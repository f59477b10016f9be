"""Turns a conversation into a model's tokens, and says which of them are *targets*, the tokens that count in the loss.

Only the assistant's turns, the *answers*, are targets. The conversation's `form` decides how it is tokenized: "plain"
is a prompt and its completion without a chat template, "completion" is a rendered prompt with a single answer to learn,
and "turns" may have any number of answers.

A conversation that is longer than the context is cut after its last whole answer that fits. If none fits, it is cut
inside the first answer. If no token of an answer remains, it is skipped.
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
from peers.data.chat.conversation import Conversation, Tokens, Turn
from peers.data.chat.rendering import RefusedError, Renderer
from peers.data.chat.source import TemplateSource, read_source
from peers.data.chat.tally import Cause, ConversationTally
from peers.data.shards.vocabulary import read_vocabulary
from peers.data.tokens import TextTokenizer
from swarm.errors import ModelError

_PROBE_NAME = "a_function_to_look_for"
# Mistral's templates want an id of nine characters.
_PROBE_CALL = {"id": "123456789", "type": "function", "function": {"name": _PROBE_NAME, "arguments": {"a": 1}}}
_REMEDY = (
    "write the rows as two texts, prompt and completion, which need none, or begin a run with "
    "`tapestry found --adopt MODEL --chat-template FILE_OR_MODEL`"
)
MAX_ANSWERS = 500
"""A conversation is cut after this many answers, because each may be rendered together with all turns before it."""
_MAX_CHARACTERS_PER_TOKEN = 64
"""More than any text has on average. It bounds how much of a long conversation has to be tokenized."""


@dataclass(frozen=True)
class ToolCallStyle:
    """The form in which a template expects tool calls. DeepSeek's want OpenAI's, and most that of `transformers`."""

    empty_content: str | None
    """The content of a turn that holds only calls."""
    as_json: bool
    """Whether the arguments are a string of JSON instead of an object."""

    def apply(self, turns: Sequence[Turn]) -> list[Turn]:
        """Return a copy of the turns with their tool calls in this style."""
        styled: list[Turn] = []
        for original in turns:
            turn = dict(original)
            if "tool_calls" in turn:
                turn["content"] = turn["content"] or self.empty_content
                turn["tool_calls"] = deepcopy(turn["tool_calls"])
                if self.as_json:
                    for call in turn["tool_calls"]:
                        call["function"]["arguments"] = json.dumps(call["function"]["arguments"], ensure_ascii=False)
            styled.append(turn)
        return styled


def detect_call_style(renderer: Renderer) -> ToolCallStyle | None:
    """Return the first style in which the template renders a tool call, or None if it drops or refuses all.

    Raises:
        ModelError: the template exceeds a limit.
    """
    turns = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "", "tool_calls": [_PROBE_CALL]}]
    for empty_content in ("", None):
        for as_json in (False, True):
            style = ToolCallStyle(empty_content, as_json)
            with suppress(RefusedError):
                if _PROBE_NAME in renderer.render(style.apply(turns)).text:
                    return style
    return None


@dataclass(frozen=True)
class _Compiled:
    """A compiled template, with what we have learnt about it."""

    answers: AnswerFinder
    call_style: ToolCallStyle | None
    forbidden_in_answers: re.Pattern[str]
    """Matches the strings that must not become tokens in an answer: special tokens, and those around turns."""
    forbidden_in_prompts: re.Pattern[str]
    """The same for other turns. It also matches the template's other tokens, such as those around a tool's result."""


@dataclass(frozen=True)
class _Encoded:
    """The tokens of a conversation, before they are cut to fit the context."""

    ids: list[int]
    answers: list[int]
    """For each token, the number of its answer, counted from 1. Tokens outside the answers have 0."""
    is_complete: bool
    """False if only the beginning of a very long conversation was tokenized."""


class ChatTemplate:
    """A model's tokenizer together with its chat template, if it has one."""

    def __init__(self, folder: Path | None) -> None:
        """Read a tokenizer's folder, or use the byte tokenizer if `folder` is None. Raises ModelError."""
        if folder is None:
            self._source = TemplateSource(CHAT_TEMPLATE, {"eos_token": END})
            self._tokenizer = TextTokenizer(byte_tokenizer())
            self._tokenizer.tokenizer.encode_special_tokens = True
            self._eos = byte_vocabulary()[END]
        else:
            self._source = read_source(folder)
            self._tokenizer, self._eos = read_vocabulary(folder)
        self._controls = ControlTokenizer(self._tokenizer, self._source.named_tokens.values())
        self._special = pattern_of(self._controls.special)
        self._bos = self._tokenizer.bos

    @property
    def has_template(self) -> bool:
        """Whether the model has a chat template. Without one, only conversations of the form "plain" can be encoded."""
        return bool(self._source.template)

    def encode(
        self, conversation: Conversation, max_tokens: int, tally: ConversationTally | None = None
    ) -> Tokens | None:
        """Return a conversation's tokens, or None if it is skipped. Several threads may call this at once.

        Args:
            max_tokens: the maximum number of tokens.
            tally: counts the conversation if it is skipped or cut.

        Raises:
            ModelError: the conversation needs a chat template, and the model has none that can be used.
        """
        where = conversation.where
        try:
            tokens, cause = self._encode_to_fit(conversation, max_tokens)
        except RefusedError as error:
            tokens = None
            cause = Cause.REFUSED
            where = f"{where}: {error}"
        if cause is not None and tally is not None:
            tally.add(cause, where, conversation.file)
        return tokens

    def text_of(self, conversation: Conversation) -> str:
        """Return the text that `encode` tokenizes. Raises RefusedError or ModelError."""
        compiled = self._template_for(conversation)
        turns = _prepare_turns(conversation.turns, compiled)
        if conversation.form == "completion":
            return compiled.answers.last_answer(turns, conversation.tools).text
        return "".join(text for text, _ in compiled.answers.pieces(turns, conversation.answers, conversation.tools))

    def prompt(self, turns: Sequence[Turn]) -> list[int]:
        """Return the tokens of some turns, followed by the beginning of an answer. Raises ModelError."""
        compiled = self._default_template
        try:
            text = compiled.answers.renderer.render(_prepare_turns(turns, compiled), add_generation_prompt=True).text
        except RefusedError as error:
            raise ModelError(f"the chat template refuses the prompt: {str(error)!r}") from None
        ids, _ = self._controls.encode([(text, 0)])
        return ids

    def end_of_turn(self) -> int | None:
        """Return the token that ends an answer, if the template has one. Raises ModelError."""
        token = self._default_template.answers.end_token
        return self._tokenizer.tokenizer.token_to_id(token) if token else None

    @cached_property
    def _default_template(self) -> _Compiled:
        if not self.has_template:
            raise ModelError(f"the model has no chat template, which conversations need: {_REMEDY}")
        return self._compile(self._source.template)

    @cached_property
    def _tool_template(self) -> _Compiled:
        if self._source.tool_template:
            return self._compile(self._source.tool_template)
        return self._default_template

    def _template_for(self, conversation: Conversation) -> _Compiled:
        return self._tool_template if conversation.tools else self._default_template

    def _compile(self, template: str) -> _Compiled:
        # The files of older tokenizers do not name these two tokens, but leave them to their class in `transformers`.
        variables = {"eos_token": self._token_string(self._eos)}
        if self._bos is not None:
            variables["bos_token"] = self._token_string(self._bos)
        variables.update(self._source.named_tokens)

        answers = AnswerFinder(Renderer(template, variables), pattern_of(self._controls.added))
        turn_tokens = self._controls.special | answers.turn_tokens
        template_tokens = {token for token in self._controls.added if token in template}
        return _Compiled(
            answers=answers,
            call_style=detect_call_style(answers.renderer),
            forbidden_in_answers=pattern_of(turn_tokens),
            forbidden_in_prompts=pattern_of(turn_tokens | template_tokens),
        )

    def _token_string(self, token: int) -> str:
        return self._tokenizer.tokenizer.id_to_token(token) or ""

    def _encode_to_fit(self, conversation: Conversation, max_tokens: int) -> tuple[Tokens | None, Cause | None]:
        """Return the tokens that fit, and the reason why the conversation was cut or skipped, if it was."""
        answers = conversation.answers[:MAX_ANSWERS]
        shortened = replace(conversation, turns=conversation.turns[: answers[-1] + 1], answers=answers)
        has_calls = any("tool_calls" in turn for turn in shortened.turns)
        if has_calls and self._template_for(shortened).call_style is None:
            return None, Cause.NO_TOOLS  # the template would drop the calls

        encoded = self._tokenize(shortened, max_tokens * _MAX_CHARACTERS_PER_TOKEN)
        tokens, cause = _fit_to_context(encoded, max_tokens)
        if cause is None and answers != conversation.answers:
            cause = Cause.CUT_BEHIND
        return tokens, cause

    def _tokenize(self, conversation: Conversation, max_characters: int) -> _Encoded:
        """Render a conversation, and tokenize its first `max_characters` characters."""
        if conversation.form == "plain":
            return self._tokenize_plain(conversation, max_characters)

        compiled = self._template_for(conversation)
        finder = compiled.answers
        if not finder.renders_answers:
            raise ModelError(f"the model's chat template leaves answers in plain text out: {_REMEDY}")
        turns = _prepare_turns(conversation.turns, compiled)
        tools = escape_controls(conversation.tools, compiled.forbidden_in_prompts)

        if conversation.form == "completion" and len(turns) > 1:
            prompt = finder.renderer.render(turns[:-1], tools, add_generation_prompt=True).text
            answer = finder.last_answer(turns, tools)
            return self._tokenize_completion(prompt, answer.text, answer.start, max_characters)

        pieces, is_complete = _truncate(finder.pieces(turns, conversation.answers, tools), max_characters)
        ids, answers = self._controls.encode(pieces)
        return _Encoded(ids, answers, is_complete)

    def _tokenize_plain(self, conversation: Conversation, max_characters: int) -> _Encoded:
        """Tokenize a prompt and its completion without a template, between the BOS and EOS tokens."""
        prompt, completion = (turn["content"] for turn in conversation.turns)
        # A row that spells these two tokens itself must not get them twice.
        if self._bos is not None:
            prompt = prompt.removeprefix(self._token_string(self._bos))
        completion = completion.removesuffix(self._token_string(self._eos))

        prompt = escape_controls(prompt, self._special)
        text = prompt + escape_controls(completion, self._special)
        encoded = self._tokenize_completion(prompt, text, len(prompt), max_characters)

        ids = [*encoded.ids, self._eos]
        answers = [*encoded.answers, 1 if encoded.is_complete else 0]
        if self._bos is not None:
            ids.insert(0, self._bos)
            answers.insert(0, 0)
        return _Encoded(ids, answers, encoded.is_complete)

    def _tokenize_completion(self, prompt: str, text: str, answer_start: int, max_characters: int) -> _Encoded:
        """Tokenize a text that consists of a prompt and a single answer.

        As in TRL, the targets are all tokens after those that the text shares with the prompt when that is tokenized
        alone.
        """
        pieces, is_complete = _truncate([(text[:answer_start], 0), (text[answer_start:], 1)], max_characters)
        ids, answers = self._controls.encode(pieces)
        if 1 in answers and prompt.startswith(text[:answer_start]):
            prompt_ids, _ = self._controls.encode([(prompt[:max_characters], 0)])
            shared = _count_shared_tokens(ids, prompt_ids)
            answers = [0] * shared + [1] * (len(ids) - shared)
        return _Encoded(ids, answers, is_complete)


def _prepare_turns(turns: Sequence[Turn], compiled: _Compiled) -> list[Turn]:
    """Return the turns as the template gets them: with control tokens escaped, and with tool calls in its style."""
    prepared: list[Turn] = []
    for turn in turns:
        forbidden = compiled.forbidden_in_answers if turn["role"] == "assistant" else compiled.forbidden_in_prompts
        prepared.append(escape_controls(dict(turn), forbidden))
    if compiled.call_style is None:
        return prepared
    return compiled.call_style.apply(prepared)


def _count_shared_tokens(first: Sequence[int], second: Sequence[int]) -> int:
    """Return the length of the common prefix of two lists of tokens."""
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))


def _truncate(pieces: Iterable[Piece], max_characters: int) -> tuple[list[Piece], bool]:
    """Return the first `max_characters` characters of the pieces, and whether those are all."""
    kept: list[Piece] = []
    characters_left = max_characters
    for text, answer in pieces:
        if text:
            kept.append((text[:characters_left], answer))
        characters_left -= len(text)
        if characters_left < 0:
            return kept, False
    return kept, True


def _fit_to_context(encoded: _Encoded, max_tokens: int) -> tuple[Tokens | None, Cause | None]:
    """Cut the tokens by the rule in this module's docstring. Also return the cause, unless all answers are kept."""
    answers = encoded.answers
    # The very first token is never a target, because nothing precedes it.
    # Later tokens overwrite earlier ones here, so each answer's number maps to the offset after its last token.
    answer_ends = {answer: index + 1 for index, answer in enumerate(answers) if answer and index > 0}
    # In an incomplete encoding, an answer that reaches the last token may have been truncated.
    fitting_ends = [
        end for end in answer_ends.values() if end <= max_tokens and (encoded.is_complete or end < len(encoded.ids))
    ]

    length = max_tokens
    if encoded.is_complete and len(fitting_ends) == len(answer_ends):
        cause = None if answer_ends else Cause.NO_ANSWER
    elif fitting_ends:
        length = max(fitting_ends)
        cause = Cause.CUT_BEHIND
    elif any(answers[1:max_tokens]):
        cause = Cause.CUT_INSIDE
    else:
        cause = Cause.TOO_LONG

    is_target = [index > 0 and answer > 0 for index, answer in enumerate(answers[:length])]
    if not any(is_target):
        return None, cause
    return Tokens(encoded.ids[:length], is_target), cause
