"""Turns rendered text into tokens, so that only the template can write the tokens that begin and end turns.

Before rendering, a mark goes into each string of such a token in the conversation. A token that a mark falls into is
written as plain text instead. Text without such strings gets exactly the tokens of `transformers`.
"""

import re
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, cast

from peers.data.tokens import TextTokenizer

Piece = tuple[str, int]
"""Text, and the number of the answer that it is, from 1; 0 if it is none."""
ESCAPE = "\ufdd0"
"""A noncharacter, which Unicode keeps for a program's own use."""
_RESERVED = re.compile("[\ufdd0\ufdd1]")
"""The noncharacters that this package uses. They are dropped from a user's text."""


def pattern_of(strings: Collection[str]) -> re.Pattern[str]:
    """Matches any of the strings, the longest first."""
    return re.compile("|".join(map(re.escape, sorted(strings, key=len, reverse=True))) or "(?!)")


def escape_controls(value: Any, strings: re.Pattern[str]) -> Any:
    """A copy of a value from JSON, with a mark behind the first character of each of the strings."""
    if isinstance(value, str):
        text = _RESERVED.sub("", value)
        cuts = [0]
        while found := strings.search(text, cuts[-1]):
            cuts.append(found.start() + 1)
        return ESCAPE.join(text[start:end] for start, end in pairwise([*cuts, len(text)]))
    if isinstance(value, dict):
        return {
            escape_controls(key, strings): escape_controls(each, strings)
            for key, each in cast(dict[Any, Any], value).items()
        }
    if isinstance(value, list | tuple):
        return [escape_controls(each, strings) for each in cast(Sequence[Any], value)]
    return value if value is None or isinstance(value, int | float) else escape_controls(str(value), strings)


class ControlTokenizer:
    """A tokenizer that knows which of its tokens steer a conversation."""

    def __init__(self, words: TextTokenizer, named: Collection[str]) -> None:
        """`words` makes no special tokens. `named` are tokens that count as special, whatever the tokenizer says."""
        from tokenizers import Tokenizer

        self._words = words
        self._tokenizer = Tokenizer.from_str(words.tokenizer.to_str())
        added = self._tokenizer.get_added_tokens_decoder()
        self._added = {token: each.content for token, each in added.items() if each.content.strip()}
        self.added = frozenset(self._added.values())
        """The strings of all added tokens but white space."""
        self.special = self.added & {*named, *(each.content for each in added.values() if each.special)}

    def encode(self, pieces: Sequence[Piece]) -> tuple[list[int], list[int]]:
        """The tokens, and each one's answer. A token that spans an answer's border belongs to the answer."""
        parts = "".join(text for text, _ in pieces).split(ESCAPE)
        text, marks = "".join(parts), list(accumulate(map(len, parts[:-1])))
        ends = list(accumulate(len(piece) - piece.count(ESCAPE) for piece, _ in pieces))
        ids: list[int] = []
        answers: list[int] = []
        for token, start, end in self._tokens(text, marks, ends):
            first = min(bisect_right(ends, start), len(ends) - 1)
            last = min(bisect_right(ends, max(start, end - 1)), len(ends) - 1)
            ids.append(token)
            answers.append(pieces[first][1] if first == last else max(each for _, each in pieces[first : last + 1]))
        return ids, answers

    def _tokens(self, text: str, marks: Sequence[int], ends: Sequence[int]) -> Iterator[tuple[int, int, int]]:
        """Each token with its characters. A stretch between two true added tokens is encoded anew if it is forged."""
        found = self._tokenizer.encode(text, add_special_tokens=False)
        stretch: list[tuple[int, int, int]] = []
        forged: set[int] = set()
        begin = 0
        for token, (start, end) in zip(found.ids, found.offsets, strict=True):
            string = self._added.get(token)
            if string is not None:
                at = bisect_right(marks, start)
                is_spelled = text[start:end].strip() == string.strip()  # a normalizer may have made it of other text
                if is_spelled and not (at < len(marks) and marks[at] < end):
                    yield from self._as_text(text, begin, start, ends, forged) if forged else stretch
                    yield token, start, end
                    stretch, forged, begin = [], set(), end
                    continue
                if is_spelled or (string in self.special and token != self._words.unknown):
                    forged.add(token)
            stretch.append((token, start, end))
        yield from self._as_text(text, begin, len(text), ends, forged) if forged else stretch

    def _as_text(
        self, text: str, begin: int, end: int, ends: Sequence[int], forged: Collection[int]
    ) -> Iterator[tuple[int, int, int]]:
        words = self._words.reserving(*forged)
        for start, stop in pairwise(sorted({begin, end, *(each for each in ends if begin < each < end)})):
            for token in words.encode_all([text[start:stop]], [start > 0])[0]:
                yield token, start, stop
