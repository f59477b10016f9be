"""Adds options to messages about a document's keys, for users who typed options and never saw the keys."""

import re
from collections.abc import Generator, Mapping
from contextlib import contextmanager

from swarm.errors import TapestryError


@contextmanager
def name_options_in_errors(options: Mapping[str, str]) -> Generator[None]:
    """Adds the option behind the first mention of each key in an error's message.

    Args:
        options: options by key, with the key's table: `reduce.levels`.
    """
    try:
        yield
    except TapestryError as error:
        error.args = (insert_option_names(str(error), options),)
        raise


def insert_option_names(text: str, options: Mapping[str, str]) -> str:
    """The text with "(--option)" behind the first mention of each key.

    A key with an underscore may stand without its table. A key that is a plain word counts only at the beginning.
    """
    places: dict[int, str] = {}
    for key, option in options.items():
        name = key.rpartition(".")[2]
        spellings = [re.escape(key), *([re.escape(name)] if "_" in name else [])]
        found = re.search(rf"(?<![\w.])(?:{'|'.join(spellings)})(?![\w])(?!\.\w)", text)
        if found is not None and ("." in found[0] or "_" in found[0] or found.start() == 0):
            places[found.end()] = option
    for place in sorted(places, reverse=True):
        text = f"{text[:place]} ({places[place]}){text[place:]}"
    return text
