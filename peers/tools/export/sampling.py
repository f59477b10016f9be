"""Lets a model write text, with its own generation settings unless the user gives others."""

from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import AutoTokenizer

from peers.data.byte_tokens import CHAT_TEMPLATE
from peers.data.chat import ChatTemplate
from peers.data.chat.source import read_source
from peers.data.chat.stops import stop_tokens
from peers.data.tokenizer import TOKENIZER_NAME
from peers.tools.export.loading import LoadedModel
from swarm.errors import ModelError, UsageError


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """The user's choices."""

    chat: bool | None
    """None: chat if the model has a chat template of its own."""
    temperature: float | None
    """0: always the likeliest token. None: as the model's settings say."""
    max_tokens: int
    seed: int


@dataclass(frozen=True, kw_only=True)
class Sample:
    """The text that follows a prompt."""

    text: str
    chat: bool
    greedy: bool
    prompt_tokens: list[int]
    tokens: list[int]


def write_text(opened: LoadedModel, prompt: str, sampling: Sampling) -> Sample:
    """Continues or answers a prompt.

    Raises:
        UsageError: the prompt is empty or too long, or the model cannot chat.
        ModelError: tokenizer, chat template or generation settings cannot be used.
    """
    model: Any = opened.model
    tokenizer = tokenizer_of(opened)
    # The template of byte tokens is for builds: a Shared Base has never seen it.
    template = read_source(opened.tokenizer).template
    chat = template not in ("", CHAT_TEMPLATE) if sampling.chat is None else sampling.chat
    if chat and not template:
        raise UsageError("the model has no chat template: leave --chat out")
    ids, end = _as_chat(opened.tokenizer, tokenizer, prompt) if chat else (tokenizer.encode(prompt), None)
    if not ids:
        raise UsageError("the prompt is empty: give some words for the model to continue")
    room = sampling.max_tokens if opened.longest is None else opened.longest - len(ids)
    if room < 1:
        raise UsageError(f"the prompt has {len(ids):,} tokens, and the model's context {opened.longest:,}: shorten it")
    settings: dict[str, Any] = {"do_sample": bool(model.generation_config.do_sample)}
    if sampling.temperature is not None:
        settings = {"do_sample": sampling.temperature > 0, "temperature": sampling.temperature or 1.0}
    named = model.generation_config.eos_token_id
    # Of an older tokenizer's files, only transformers can tell the last two.
    ends = [*stop_tokens(opened.tokenizer, named), *([tokenizer.eos_token_id, end] if chat else [])]
    settings["eos_token_id"] = [token for token in dict.fromkeys(ends) if token is not None] or None
    torch.manual_seed(sampling.seed)
    ids_1L = torch.tensor([ids])
    try:
        made = model.generate(
            ids_1L,
            attention_mask=torch.ones_like(ids_1L),
            max_new_tokens=min(room, sampling.max_tokens),
            return_dict_in_generate=True,
            use_cache=True,
            tokenizer=tokenizer,
            **settings,
        )
    except (ValueError, RuntimeError) as error:
        raise ModelError(f"the model cannot write with these settings ({error}): try --greedy") from None
    tokens: list[int] = made.sequences[0, len(ids) :].tolist()
    # Decoded alone, the first new token may lose its leading space.
    said = tokens[:-1] if tokens[-1:] == [end] else tokens
    before, whole, alone = (tokenizer.decode(each, skip_special_tokens=True) for each in (ids, ids + said, said))
    text = whole[len(before) :] if not chat and whole.startswith(before) else alone
    return Sample(text=text, chat=chat, greedy=not settings["do_sample"], prompt_tokens=ids, tokens=tokens)


def tokenizer_of(opened: LoadedModel) -> Any:
    """The model's tokenizer, as transformers has it. Raises ModelError."""
    try:
        return AutoTokenizer.from_pretrained(opened.tokenizer, config=opened.model.config, trust_remote_code=False)
    except Exception as error:  # noqa: BLE001
        # tokenizers raises a bare Exception for a damaged file
        raise ModelError(f"the tokenizer in {opened.tokenizer} cannot be read ({error}): get it again") from None


def _as_chat(folder: Path, tokenizer: Any, prompt: str) -> tuple[list[int], int | None]:
    """The tokens of a user's message as training has them, and the token that ends the answer."""
    try:
        with TemporaryDirectory() as converted:
            if not (folder / TOKENIZER_NAME).is_file():  # transformers has made it of older files
                tokenizer.save_pretrained(converted)
                folder = Path(converted)
            template = ChatTemplate(folder)
        return template.prompt([{"role": "user", "content": prompt}]), template.end_of_turn()
    except ModelError as error:
        raise ModelError(f"{error}: give --plain") from None
