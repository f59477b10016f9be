"""Makes the secrets that are hidden in documents, and recognises them in text."""

import random

_LETTERS = "bcdghkmnpqrsvwxz"
"""No word of any list has six of these in a row, and no font joins them in a ligature."""
_SECRET_LENGTH = 10
_TELLING_LENGTH = 6


class Secrets:
    """The secrets of one file."""

    def __init__(self, seed: str) -> None:
        self._random = random.Random(seed)
        self.by_way: dict[str, str] = {}
        """Each secret, by the way in which it is hidden."""

    def plant(self, way: str, template: str = "SECRET") -> str:
        """Return the template with a new secret in place of the word SECRET."""
        secret = "".join(self._random.choices(_LETTERS, k=_SECRET_LENGTH))
        self.by_way[way] = secret
        return template.replace("SECRET", secret)


def find_secrets(text: str, secrets: dict[str, str]) -> list[str]:
    """Return the ways whose secret is in the text, even if only in part, backwards or with spaces in it."""
    letters = "".join(filter(str.isalpha, text.lower()))
    both_directions = f"{letters} {letters[::-1]}"
    found = []
    for way, secret in secrets.items():
        starts = range(len(secret) - _TELLING_LENGTH + 1)
        if any(secret[start : start + _TELLING_LENGTH] in both_directions for start in starts):
            found.append(way)
    return found
