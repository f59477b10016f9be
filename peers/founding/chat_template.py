"""Gives an adopted model the chat template of `--chat-template`. The model's own folder stays as it is."""

import json
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from peers.data.chat import ChatTemplate, Conversation
from peers.data.chat.source import TEMPLATE_NAME, read_source, text_of
from peers.data.tokenizer import put_tokenizer, tokenizer_digest_of
from peers.models import locate
from peers.models.files import GENERATION_NAME
from swarm.errors import ModelError, UsageError

_ANY_LENGTH = 2**20
_TRIAL = Conversation(({"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}), (1,))


@dataclass(frozen=True)
class Given:
    files: dict[str, bytes]
    """They replace model files of the same names."""
    tokenizer_digest: str


def given_template(model: Path, typed: Path) -> Given:
    """Reads the template of a Jinja file, a model folder or a Hugging Face id, and tries it with the model's tokens.

    Raises:
        UsageError: there is no such template, or the model cannot use it.
        ModelError: a model cannot be fetched or read.
    """
    if typed.suffix == ".json":
        raise UsageError(f"--chat-template takes a Jinja file or a model: give the folder that holds {typed.name}")
    text = text_of(typed) if typed.is_file() else read_source(locate.resolve(typed, weights=False).folder).template
    if not text.strip():
        raise UsageError(f"--chat-template: {typed} has no chat template: give a Jinja file, or a model that has one")
    tokenizer = locate.resolve(model, weights=False).folder
    with TemporaryDirectory() as name:
        folder = Path(name)
        put_tokenizer(tokenizer, folder)
        (folder / TEMPLATE_NAME).write_bytes(text.encode())
        try:
            template = ChatTemplate(folder)
            end = None if template.encode(_TRIAL, _ANY_LENGTH) is None else template.end_of_turn()
        except ModelError as error:
            raise UsageError(f"--chat-template {typed}: {error}".replace(name, str(model))) from None
        if end is None:
            raise UsageError(
                f"--chat-template: {typed} ends an answer with no special token of {model}, so the model could never "
                "stop: give a template that writes {{ eos_token }} behind each answer"
            )
        files = {TEMPLATE_NAME: text.encode(), GENERATION_NAME: _stopping_at(end, tokenizer)}
        return Given(files, tokenizer_digest_of(folder))


def _stopping_at(end: int, model: Path) -> bytes:
    """The model's generation settings with one more token that ends the text. Raises ModelError."""
    from peers.models.weights import generation_settings  # imports torch

    settings: Any = generation_settings(model)
    fields: dict[str, Any] = {} if settings is None else settings.to_diff_dict()
    named = fields.get("eos_token_id")
    ends = dict.fromkeys([*(named if isinstance(named, list) else [named]), end])
    return json.dumps(fields | {"eos_token_id": [token for token in ends if token is not None]}, indent=2).encode()
