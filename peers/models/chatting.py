"""Decides whether a model answers messages or continues text, and words the command that lets a user try it."""

from contextlib import suppress
from pathlib import Path

from peers.data.byte_tokens import CHAT_TEMPLATE
from peers.data.chat.source import read_source
from peers.data.tokenizer import read_text_file, tokenizer_files
from peers.models.files import CARD_NAME
from swarm.errors import ModelError
from swarm.text.escaping import shell_word

_INSTRUCTION_STAGE = ", instruction tuning: "
"""The words with which a build's card lists a stage that has trained on questions and answers."""


def has_own_template(folder: Path) -> bool:
    """Return whether a model has a chat template other than the byte tokenizer's. Raises ModelError.

    That one is only for fine-tuning, so a model has usually not been trained with it.
    """
    return read_source(folder).template not in ("", CHAT_TEMPLATE)


def is_chat_model(folder: Path) -> bool:
    """Return whether a model has a chat template of its own, or is a build that was tuned with that of bytes.

    Raises:
        ModelError: the template or the card cannot be read.
    """
    if read_source(folder).template == CHAT_TEMPLATE:
        return _INSTRUCTION_STAGE in read_text_file(folder / CARD_NAME)
    return has_own_template(folder)


def chat_lines(folder: Path) -> list[str]:
    """Return the line with the command that gives a prompt for a model, or no line if it has no usable tokenizer."""
    with suppress(ModelError):
        if has_own_template(folder):
            return [f"to chat with it: tapestry sample {shell_word(folder)}"]
        if is_chat_model(folder):
            return [f"to chat with it: tapestry sample {shell_word(folder)} --chat"]
        if tokenizer_files(folder):
            return [f"to let it continue what you type: tapestry sample {shell_word(folder)}"]
    return []
