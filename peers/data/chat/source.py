"""Finds the chat template and the named special tokens in a tokenizer's folder, as `transformers` does."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from peers.data.tokenizer import read_json_object, read_text_file, token_text
from swarm.errors import ModelError

TEMPLATE_NAME = "chat_template.jinja"
MAX_TEMPLATE_CHARACTERS = 2**18


@dataclass(frozen=True)
class TemplateSource:
    """The parts of a tokenizer's files that concern conversations."""

    template: str
    """Jinja; empty if the model has no chat template."""
    named_tokens: Mapping[str, str]
    """The template's variables such as `eos_token`."""
    tool_template: str = ""
    """The template for conversations with tools, if the model has one of its own for them."""


def read_source(folder: Path) -> TemplateSource:
    """Raises ModelError if a file is unreadable or too large."""
    settings = read_json_object(folder / "tokenizer_config.json")
    named: dict[str, str] = {}
    for key, token in (*read_json_object(folder / "special_tokens_map.json").items(), *settings.items()):
        if key.endswith("_token") and (content := token_text(token)) is not None:
            named[key] = content
    found: object = (
        read_text_file(folder / TEMPLATE_NAME)
        or settings.get("chat_template")
        or read_json_object(folder / "chat_template.json").get("chat_template")
    )
    by_name = _by_name(found, folder)
    if any(len(text) > MAX_TEMPLATE_CHARACTERS for text in by_name.values()):
        raise ModelError(f"the chat template in {folder} is longer than {MAX_TEMPLATE_CHARACTERS:,} characters")
    return TemplateSource(by_name.get("default", ""), named, by_name.get("tool_use", ""))


def _by_name(found: object, folder: Path) -> dict[str, str]:
    """A model has one template, or a list of named ones."""
    if not found or isinstance(found, str):
        return {"default": found} if isinstance(found, str) else {}
    by_name: dict[str, str] = {}
    for each in cast(list[object], found) if isinstance(found, list) else [found]:
        match each:
            case {"name": str() as name, "template": str() as text}:
                by_name[name] = text
            case _:
                raise ModelError(f"the chat_template in {folder} is neither a text nor a list of named templates")
    return by_name
