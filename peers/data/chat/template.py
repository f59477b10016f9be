"""Turns a conversation into a model's tokens, and says which of them are *targets*, the tokens that count in the loss.

Only the assistant's turns, the *answers*, are targets. The conversation's `form` decides how it is tokenized: "plain"
is a prompt and its completion without a chat template, "completion" is a rendered prompt with a single answer to learn,
and "turns" may have any number of answers.

Each piece of text, and then each token, has a *label*: the number of its answer, counted from 1, or 0 outside answers.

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
_NO_ANSWER = 0
"""The label of everything outside the answers."""
_FIRST_ANSWER = 1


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

    finder: AnswerFinder
    call_style: ToolCallStyle | None
    forbidden_in_answers: re.Pattern[str]
    """Matches the strings that must not become tokens in an answer: special tokens, and those around turns."""
    forbidden_in_prompts: re.Pattern[str]
    """The same for other turns. It also matches the template's other tokens, such as those around a tool's result."""


@dataclass(frozen=True)
class _Encoded:
    """The tokens of a conversation, before they are cut to fit the context."""

    ids: list[int]
    labels: list[int]
    """The label of each token."""
    is_complete: bool
    """False if only the beginning of a very long conversation was tokenized."""


class ChatTemplate:
    """A model's tokenizer together with its chat template, if it has one."""

    def __init__(self, folder: Path | None) -> None:
        """Read a tokenizer's folder, or use the byte tokenizer if `folder` is None. Raises ModelError."""
        if folder is None:
            self._source = TemplateSource(CHAT_TEMPLATE, {"eos_token": END})
            self._tokenizer = TextTokenizer(byte_tokenizer())
            # As with a tokenizer from a folder, treat a special token's spelling inside a text as ordinary text.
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

    @property
    def renderer(self) -> Renderer:
        """The compiled default template, which knows the model's special tokens. Raises ModelError."""
        return self._default_template.finder.renderer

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
            return compiled.finder.last_answer(turns, conversation.tools).text
        pieces = compiled.finder.pieces(turns, conversation.answers, conversation.tools)
        return "".join(text for text, _ in pieces)

    def prompt(self, turns: Sequence[Turn]) -> list[int]:
        """Return the tokens of some turns, followed by the beginning of an answer. Raises ModelError."""
        compiled = self._default_template
        try:
            text = compiled.finder.renderer.render(_prepare_turns(turns, compiled), add_generation_prompt=True).text
        except RefusedError as error:
            raise ModelError(f"the chat template refuses the prompt: {str(error)!r}") from None
        ids, _ = self._controls.encode([(text, _NO_ANSWER)])
        return ids

    def end_of_turn(self) -> int | None:
        """Return the token that ends an answer, if the template has one. Raises ModelError."""
        token = self._default_template.finder.end_token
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

        finder = AnswerFinder(Renderer(template, variables), pattern_of(self._controls.added))
        turn_tokens = self._controls.special | finder.turn_tokens
        template_tokens = {token for token in self._controls.added if token in template}
        return _Compiled(
            finder=finder,
            call_style=detect_call_style(finder.renderer),
            forbidden_in_answers=pattern_of(turn_tokens),
            forbidden_in_prompts=pattern_of(turn_tokens | template_tokens),
        )

    def _token_string(self, token: int) -> str:
        return self._tokenizer.tokenizer.id_to_token(token) or ""

    def _encode_to_fit(self, conversation: Conversation, max_tokens: int) -> tuple[Tokens | None, Cause | None]:
        """Return the tokens that fit, and the reason why the conversation was cut or skipped, if it was."""
        answer_indices = conversation.answers[:MAX_ANSWERS]  # the positions of the answers among the turns
        shortened = replace(conversation, turns=conversation.turns[: answer_indices[-1] + 1], answers=answer_indices)
        has_calls = any("tool_calls" in turn for turn in shortened.turns)
        if has_calls and self._template_for(shortened).call_style is None:
            return None, Cause.NO_TOOLS  # the template would drop the calls

        encoded = self._tokenize(shortened, max_tokens * _MAX_CHARACTERS_PER_TOKEN)
        tokens, cause = _fit_to_context(encoded, max_tokens)
        if cause is None and answer_indices != conversation.answers:
            cause = Cause.CUT_BEHIND
        return tokens, cause

    def _tokenize(self, conversation: Conversation, max_characters: int) -> _Encoded:
        """Render a conversation, and tokenize its first `max_characters` characters."""
        if conversation.form == "plain":
            return self._tokenize_plain(conversation, max_characters)

        compiled = self._template_for(conversation)
        finder = compiled.finder
        if not finder.renders_answers:  # The template drops an answer's content, so there would be nothing to learn.
            raise ModelError(f"the model's chat template leaves answers in plain text out: {_REMEDY}")
        turns = _prepare_turns(conversation.turns, compiled)
        tools = escape_controls(conversation.tools, compiled.forbidden_in_prompts)

        has_prompt = len(turns) > 1  # A single turn is the answer itself.
        if conversation.form == "completion" and has_prompt:
            prompt = finder.renderer.render(turns[:-1], tools, add_generation_prompt=True).text
            answer = finder.last_answer(turns, tools)
            return self._tokenize_completion(prompt, answer.text, answer.start, max_characters)

        pieces, is_complete = _truncate(finder.pieces(turns, conversation.answers, tools), max_characters)
        ids, labels = self._controls.encode(pieces)
        return _Encoded(ids, labels, is_complete)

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
        eos_label = _FIRST_ANSWER if encoded.is_complete else _NO_ANSWER  # A truncated answer does not end here.
        labels = [*encoded.labels, eos_label]
        if self._bos is not None:
            ids.insert(0, self._bos)
            labels.insert(0, _NO_ANSWER)
        return _Encoded(ids, labels, encoded.is_complete)

    def _tokenize_completion(self, prompt: str, text: str, answer_start: int, max_characters: int) -> _Encoded:
        """Tokenize a text that consists of a prompt and a single answer.

        As in TRL, the targets are all tokens after those that the text shares with the prompt when that is tokenized
        alone.
        """
        before_answer = text[:answer_start]
        whole_pieces = [(before_answer, _NO_ANSWER), (text[answer_start:], _FIRST_ANSWER)]
        pieces, is_complete = _truncate(whole_pieces, max_characters)
        ids, labels_by_offset = self._controls.encode(pieces)

        # TRL's rule does not apply if truncation has removed the answer, or if the template renders the earlier turns
        # differently once an answer follows them. The answer's offset in the text then decides.
        if _FIRST_ANSWER not in labels_by_offset or not prompt.startswith(before_answer):
            return _Encoded(ids, labels_by_offset, is_complete)

        prompt_ids, _ = self._controls.encode([(prompt[:max_characters], _NO_ANSWER)])
        shared = _count_shared_tokens(ids, prompt_ids)
        labels = [_NO_ANSWER] * shared + [_FIRST_ANSWER] * (len(ids) - shared)
        return _Encoded(ids, labels, is_complete)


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
    for text, label in pieces:
        if text:
            kept.append((text[:characters_left], label))
        characters_left -= len(text)
        if characters_left < 0:
            return kept, False
    return kept, True


def _fit_to_context(encoded: _Encoded, max_tokens: int) -> tuple[Tokens | None, Cause | None]:
    """Cut the tokens by the rule in this module's docstring. Also return the cause, unless all answers are kept."""
    length, cause = _choose_cut(encoded, max_tokens)
    # The very first token is never a target, because nothing precedes it.
    is_target = [index > 0 and label != _NO_ANSWER for index, label in enumerate(encoded.labels[:length])]
    if not any(is_target):
        return None, cause
    return Tokens(encoded.ids[:length], is_target), cause


def _choose_cut(encoded: _Encoded, max_tokens: int) -> tuple[int, Cause | None]:
    """Return how many tokens to keep at most, and the cause unless all answers are kept."""
    ends = _answer_ends(encoded.labels)
    # In an incomplete encoding, an answer that reaches the last token may have been truncated.
    whole_ends = [end for end in ends if encoded.is_complete or end < len(encoded.ids)]
    fitting_ends = [end for end in whole_ends if end <= max_tokens]

    do_all_answers_fit = encoded.is_complete and fitting_ends == ends
    if do_all_answers_fit:
        return max_tokens, None if ends else Cause.NO_ANSWER
    if fitting_ends:
        return max(fitting_ends), Cause.CUT_BEHIND
    does_first_answer_begin = any(label != _NO_ANSWER for label in encoded.labels[1:max_tokens])
    return max_tokens, Cause.CUT_INSIDE if does_first_answer_begin else Cause.TOO_LONG


def _answer_ends(labels: Sequence[int]) -> list[int]:
    """Return the offset after the last token of each answer that has a target. [0, 1, 1, 0, 2] gives [3, 5]."""
    end_by_label: dict[int, int] = {}
    for index, label in enumerate(labels):
        if index > 0 and label != _NO_ANSWER:
            end_by_label[label] = index + 1
    return list(end_by_label.values())
