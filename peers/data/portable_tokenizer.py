"""Rewrites a folder's tokenizer that transformers 5 has saved, so that transformers 4 loads it too."""

import json
import shutil
from pathlib import Path

from peers.data.tokenizer import ORIGINAL_SETTINGS_NAME, SETTINGS_NAME, TOKENIZER_NAME, read_json_object
from peers.data.tokenizer_settings import is_of_version_5, portable_settings
from swarm.storage.disk import replace_file


def make_tokenizer_portable(folder: Path) -> None:
    """Rewrite the settings of a folder's tokenizer if transformers 5 has saved them. Raises ModelError, StateError."""
    if not _needs_transformers_5(folder):
        return
    path = folder / SETTINGS_NAME
    settings = portable_settings(read_json_object(path), read_json_object(folder / TOKENIZER_NAME))
    replace_file(path, [json.dumps(settings, indent=2, sort_keys=True).encode(), b"\n"])


def make_pinned_tokenizer_portable(folder: Path) -> None:
    """Do as `make_tokenizer_portable`, but keep the original settings, so that the tokenizer keeps its digest.

    Raises:
        ModelError, StateError, OSError: a file cannot be read or written.
    """
    if _needs_transformers_5(folder):
        shutil.copyfile(folder / SETTINGS_NAME, folder / ORIGINAL_SETTINGS_NAME)
        make_tokenizer_portable(folder)


def _needs_transformers_5(folder: Path) -> bool:
    return is_of_version_5(read_json_object(folder / SETTINGS_NAME)) and (folder / TOKENIZER_NAME).is_file()
