"""Generates text for `tapestry sample`, with the model's own generation settings unless the user gives others."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import AutoTokenizer

from peers.data.chat import ChatTemplate
from peers.data.chat.conversation import Turn
from peers.data.chat.source import read_source
from peers.data.chat.stops import stop_tokens
from peers.data.tokenizer import TOKENIZER_NAME
from peers.models.chatting import has_own_template
from peers.tools.export.loading import LoadedModel
from swarm.errors import ModelError, UsageError

_DEFAULT_TEMPERATURE = 1.0
"""For continuing text if the model's settings do not say how to decode."""


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """The user's options for generating text."""

    chat: bool | None
    """Whether to answer through the chat template. None does so if the model has a template of its own."""
    temperature: float | None
    """0 always takes the likeliest token, and None uses the model's settings."""
    max_tokens: int
    seed: int


@dataclass(frozen=True, kw_only=True)
class Sample:
    """The text that a model wrote after a prompt. The field names are keys of the `--json` output."""

    text: str
    chat: bool
    greedy: bool
    prompt_tokens: list[int]
    tokens: list[int]


def write_text(loaded: LoadedModel, prompt: str, sampling: Sampling, history: Sequence[Turn] = ()) -> Sample:
    """Continue a prompt, or answer it as a chat message.

    Args:
        history: the earlier questions and answers of a chat. The oldest are left out if the context is too short.

    Raises:
        UsageError: the prompt is empty or too long, or the model cannot chat.
        ModelError: tokenizer, chat template or generation settings cannot be used.
    """
    model: Any = loaded.model
    tokenizer = tokenizer_of(loaded)
    is_chat = should_chat(loaded, sampling.chat)
    if is_chat:
        prompt_ids, end_of_turn = _encode_chat(loaded, tokenizer, prompt, history, sampling.max_tokens)
    else:
        prompt_ids = tokenizer.encode(prompt)
        end_of_turn = None
    if not prompt_ids:
        raise UsageError("the prompt is empty: give some words for the model to continue")

    context_length = loaded.context_length
    free_tokens = sampling.max_tokens if context_length is None else context_length - len(prompt_ids)
    if free_tokens < 1:
        raise UsageError(
            f"the prompt has {len(prompt_ids):,} tokens, and the model's context {context_length:,}: shorten it"
        )

    settings = _decoding_settings(model.generation_config, sampling.temperature, is_chat=is_chat)
    stops: list[int | None] = [*stop_tokens(loaded.tokenizer, model.generation_config.eos_token_id)]
    if is_chat:
        # If the tokenizer has an older format, only transformers knows these two.
        stops += [tokenizer.eos_token_id, end_of_turn]
    settings["eos_token_id"] = [token for token in dict.fromkeys(stops) if token is not None] or None

    torch.manual_seed(sampling.seed)
    ids_1L = torch.tensor([prompt_ids], device=model.device)
    try:
        output = model.generate(
            ids_1L,
            attention_mask=torch.ones_like(ids_1L),
            max_new_tokens=min(free_tokens, sampling.max_tokens),
            return_dict_in_generate=True,
            use_cache=True,
            tokenizer=tokenizer,
            **settings,
        )
    except (ValueError, RuntimeError) as error:
        raise ModelError(f"the model cannot write with these settings ({error}): try --greedy") from None

    tokens: list[int] = output.sequences[0, len(prompt_ids) :].tolist()
    text_ids = tokens[:-1] if tokens[-1:] == [end_of_turn] else tokens
    if is_chat:
        text = tokenizer.decode(text_ids, skip_special_tokens=True)
    else:
        text = _decode_continuation(tokenizer, prompt_ids, text_ids)
    return Sample(text=text, chat=is_chat, greedy=not settings["do_sample"], prompt_tokens=prompt_ids, tokens=tokens)


def should_chat(loaded: LoadedModel, wanted: bool | None) -> bool:
    """Return whether to answer through the chat template. Raises UsageError if that is wanted, and there is none."""
    if wanted is None:
        return has_own_template(loaded.tokenizer)
    if wanted and not read_source(loaded.tokenizer).template:
        raise UsageError("the model has no chat template: leave --chat out")
    return wanted


def _decoding_settings(config: Any, temperature: float | None, *, is_chat: bool) -> dict[str, Any]:
    if temperature is None:
        has_decoding_strategy = config.do_sample is not None or config.num_beams is not None
        if is_chat or has_decoding_strategy:
            return {"do_sample": bool(config.do_sample)}
        # transformers would decode greedily, which makes a small base model repeat one line, often an empty one.
        temperature = _DEFAULT_TEMPERATURE
    if temperature > 0:
        return {"do_sample": True, "temperature": temperature}
    return {"do_sample": False, "temperature": 1.0}


def _decode_continuation(tokenizer: Any, prompt_ids: list[int], new_ids: list[int]) -> str:
    """Decode new tokens together with their prompt, because on its own the first one may lose its leading space."""
    prompt = tokenizer.decode(prompt_ids, skip_special_tokens=True)
    full_text = tokenizer.decode(prompt_ids + new_ids, skip_special_tokens=True)
    if full_text.startswith(prompt):
        return full_text.removeprefix(prompt)
    return tokenizer.decode(new_ids, skip_special_tokens=True)


def tokenizer_of(loaded: LoadedModel) -> Any:
    """Load the model's tokenizer with transformers. Raises ModelError."""
    try:
        return AutoTokenizer.from_pretrained(loaded.tokenizer, config=loaded.model.config, trust_remote_code=False)
    except Exception as error:  # noqa: BLE001
        # tokenizers raises a bare Exception for a damaged file
        raise ModelError(f"the tokenizer in {loaded.tokenizer} cannot be read ({error}): get it again") from None


def _encode_chat(
    loaded: LoadedModel, tokenizer: Any, prompt: str, history: Sequence[Turn], answer_tokens: int
) -> tuple[list[int], int | None]:
    """Return the tokens of a chat as training encodes them, and the token that ends the answer."""
    folder = loaded.tokenizer
    context_length = loaded.context_length
    turns = [*history, {"role": "user", "content": prompt}]
    try:
        with TemporaryDirectory() as converted:
            if not (folder / TOKENIZER_NAME).is_file():  # transformers has converted it from an older format
                tokenizer.save_pretrained(converted)
                folder = Path(converted)
            template = ChatTemplate(folder)
        prompt_ids = template.prompt(turns)
        if context_length is not None:
            max_prompt_tokens = max(context_length - answer_tokens, context_length // 2)
            while len(turns) > 1 and len(prompt_ids) > max_prompt_tokens:
                del turns[:2]  # the oldest question, with its answer
                prompt_ids = template.prompt(turns)
        return prompt_ids, template.end_of_turn()
    except ModelError as error:
        raise ModelError(f"{error}: give --plain") from None
