"""Translates the settings that transformers 5 saves with a tokenizer, so that transformers 4 makes the same tokens.

Version 4 does not know the class `TokenizersBackend`, fails on a list of `extra_special_tokens`, and lets some classes
decide about BOS by settings that version 5 no longer saves. Both versions know the generic class, which takes all rules
from `tokenizer.json`.
"""

from typing import Any

_GENERIC_CLASS = "PreTrainedTokenizerFast"
_GENERIC_CLASS_OF_VERSION_5 = "TokenizersBackend"
_LOADER_STATE = ("backend", "is_local", "local_files_only")
"""The keys with which version 5 notes how it has loaded the tokenizer."""


def is_of_version_5(settings: dict[str, Any]) -> bool:
    """Return whether the content of a `tokenizer_config.json` is as transformers 5 saves it."""
    return (
        settings.get("tokenizer_class") == _GENERIC_CLASS_OF_VERSION_5
        or settings.get("backend") == "tokenizers"
        or isinstance(settings.get("extra_special_tokens"), list)
    )


def portable_settings(original: dict[str, Any], spec: dict[str, Any]) -> dict[str, Any]:
    """Return settings that both versions read alike. `spec` is the content of `tokenizer.json`.

    An export is recognised as having its run's tokenizer by repeating this translation, so the result must not change.
    """
    settings = {key: value for key, value in original.items() if key not in _LOADER_STATE}
    settings["tokenizer_class"] = _GENERIC_CLASS
    # Version 4 would add `token_type_ids`, which `generate` refuses.
    settings.setdefault("model_input_names", ["input_ids", "attention_mask"])
    if isinstance(settings.get("extra_special_tokens"), list):
        settings["additional_special_tokens"] = settings.pop("extra_special_tokens")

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
    return settings
