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
    """The chat template in Jinja, or "" if the model has none."""
    named_tokens: Mapping[str, str]
    """The special tokens that the template sees as variables, such as `eos_token`."""
    tool_template: str = ""
    """The template for conversations with tools, if the model has a separate one for them."""


def read_source(folder: Path) -> TemplateSource:
    """Read the chat template from a tokenizer's folder. Raises ModelError if a file is unreadable or too large."""
    settings = read_json_object(folder / "tokenizer_config.json")
    token_map = read_json_object(folder / "special_tokens_map.json")
    named_tokens: dict[str, str] = {}
    for key, token in (*token_map.items(), *settings.items()):
        text = token_text(token)
        if key.endswith("_token") and text is not None:
            named_tokens[key] = text

    # The template can be stored in three places, and the first that has one wins.
    stored: object = read_text_file(folder / TEMPLATE_NAME)
    if not stored:
        stored = settings.get("chat_template")
    if not stored:
        stored = read_json_object(folder / "chat_template.json").get("chat_template")

    templates = _templates_by_name(stored, folder)
    if any(len(text) > MAX_TEMPLATE_CHARACTERS for text in templates.values()):
        raise ModelError(f"the chat template in {folder} is longer than {MAX_TEMPLATE_CHARACTERS:,} characters")
    return TemplateSource(templates.get("default", ""), named_tokens, templates.get("tool_use", ""))


def _templates_by_name(stored: object, folder: Path) -> dict[str, str]:
    """Return a model's templates by name. It stores either a single template or a list of named ones."""
    if isinstance(stored, str):
        return {"default": stored}
    if not stored:
        return {}

    entries = cast(list[object], stored) if isinstance(stored, list) else [stored]
    templates: dict[str, str] = {}
    for entry in entries:
        match entry:
            case {"name": str() as name, "template": str() as text}:
                templates[name] = text
            case _:
                raise ModelError(f"the chat_template in {folder} is neither a text nor a list of named templates")
    return templates
