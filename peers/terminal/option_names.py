"""Adds option names to messages about a document's keys, for users who typed options and never saw the keys."""

import re
from collections.abc import Generator, Mapping
from contextlib import contextmanager

from swarm.errors import TapestryError


@contextmanager
def name_options_in_errors(options: Mapping[str, str]) -> Generator[None]:
    """Insert option names into the message of any `TapestryError` that the block raises.

    Args:
        options: Maps each key, with its table (`reduce.levels`), to the option that sets it.
    """
    try:
        yield
    except TapestryError as error:
        error.args = (insert_option_names(str(error), options),)
        raise


def insert_option_names(text: str, options: Mapping[str, str]) -> str:
    """Return the text with "(--option)" after the first mention of each key."""
    option_by_position: dict[int, str] = {}
    for key, option in options.items():
        end = _find_mention_end(text, key)
        if end is not None:
            option_by_position[end] = option

    # Insert from the end, so that the earlier positions stay valid.
    for position in sorted(option_by_position, reverse=True):
        text = f"{text[:position]} ({option_by_position[position]}){text[position:]}"
    return text


def _find_mention_end(text: str, key: str) -> int | None:
    """Return the position at which the first mention of a key ends, or None if the text does not mention it."""
    spellings = [re.escape(key)]
    name = key.rpartition(".")[2]
    if "_" in name:  # Such a name is recognisable without its table.
        spellings.append(re.escape(name))

    match = re.search(rf"(?<![\w.])(?:{'|'.join(spellings)})(?![\w])(?!\.\w)", text)
    if match is None:
        return None

    # A key such as `members` is also an ordinary word, so it counts only at the beginning of the text.
    is_ordinary_word = "." not in match[0] and "_" not in match[0]
    if is_ordinary_word and match.start() > 0:
        return None
    return match.end()
