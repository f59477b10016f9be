"""Gives an adopted model the chat template of `--chat-template`. The model's own folder stays as it is."""

from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from peers.data.chat import ChatTemplate, Conversation
from peers.data.chat.source import TEMPLATE_NAME, read_source, text_of
from peers.data.tokenizer import put_tokenizer, tokenizer_digest_of
from peers.models import locate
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
            ends_answers = template.encode(_TRIAL, _ANY_LENGTH) is not None and template.end_of_turn() is not None
        except ModelError as error:
            raise UsageError(f"--chat-template {typed}: {error}".replace(name, str(model))) from None
        if not ends_answers:
            raise UsageError(
                f"--chat-template: {typed} ends an answer with no special token of {model}, so the model could never "
                "stop: give a template that writes {{ eos_token }} behind each answer"
            )
        return Given({TEMPLATE_NAME: text.encode()}, tokenizer_digest_of(folder))
