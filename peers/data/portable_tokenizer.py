"""Rewrites the settings that transformers 5 saves with a tokenizer, so that transformers 4 makes the same tokens.

Version 4 does not know the class `TokenizersBackend`, fails on a list of `extra_special_tokens`, and lets some classes
decide about BOS by settings that version 5 no longer saves. Both versions know the generic class, which takes all rules
from `tokenizer.json`.
"""

import json
from pathlib import Path

from peers.data.tokenizer import TOKENIZER_NAME, read_json_object
from swarm.storage.disk import replace_file

_SETTINGS_NAME = "tokenizer_config.json"
_GENERIC_CLASS = "PreTrainedTokenizerFast"
_GENERIC_CLASS_OF_VERSION_5 = "TokenizersBackend"
_LOADER_STATE = ("backend", "is_local", "local_files_only")
"""The keys with which version 5 notes how it has loaded the tokenizer."""


def needs_transformers_5(folder: Path) -> bool:
    """Return whether a folder's tokenizer has settings as transformers 5 saves them. Raises ModelError."""
    settings = read_json_object(folder / _SETTINGS_NAME)
    is_of_version_5 = (
        settings.get("tokenizer_class") == _GENERIC_CLASS_OF_VERSION_5
        or settings.get("backend") == "tokenizers"
        or isinstance(settings.get("extra_special_tokens"), list)
    )
    return is_of_version_5 and (folder / TOKENIZER_NAME).is_file()


def make_tokenizer_portable(folder: Path) -> None:
    """Rewrite the settings of a folder's tokenizer if transformers 5 has saved them. Raises ModelError, StateError."""
    if not needs_transformers_5(folder):
        return
    path = folder / _SETTINGS_NAME
    settings = {key: value for key, value in read_json_object(path).items() if key not in _LOADER_STATE}
    settings["tokenizer_class"] = _GENERIC_CLASS
    # Version 4 would add `token_type_ids`, which `generate` refuses.
    settings.setdefault("model_input_names", ["input_ids", "attention_mask"])
    if isinstance(settings.get("extra_special_tokens"), list):
        settings["additional_special_tokens"] = settings.pop("extra_special_tokens")

    spec = read_json_object(folder / TOKENIZER_NAME)
    # Version 4 overwrites the rule in `tokenizer.json` with this setting, which is false if it is missing.
    match spec.get("pre_tokenizer"):
        case {"add_prefix_space": bool() as adds_space}:
            settings["add_prefix_space"] = adds_space
        case _:
            pass
    # Version 4 would delete spaces before punctuation when it decodes, which version 5 never does for a BPE.
    match spec.get("model"):
        case {"type": "BPE"}:
            settings["clean_up_tokenization_spaces"] = False
        case _:
            pass
    replace_file(path, [json.dumps(settings, indent=2, sort_keys=True).encode(), b"\n"])
