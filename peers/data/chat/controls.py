"""Tokenizes a rendered conversation, so that only the template can produce the tokens that begin and end turns.

A user's text may contain the string of such a control token, for example "<|im_end|>". Before rendering,
`escape_controls` inserts the character `ESCAPE` into each of these strings. `ControlTokenizer` removes it again, and
encodes a token that it fell into as ordinary text. Text without such strings gets exactly the tokens of `transformers`.
"""

import re
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, cast

from peers.data.tokens import TextTokenizer

Piece = tuple[str, int]
"""A piece of rendered text, and the number of the answer that it belongs to. Answers count from 1, and 0 means none."""
_Token = tuple[int, int, int]
"""A token's id, and the start and end of its characters in the text."""
ESCAPE = "\ufdd0"
"""A noncharacter, which Unicode reserves for a program's internal use."""
_RESERVED = re.compile("[\ufdd0\ufdd1]")
"""The noncharacters that this package uses. They are dropped from a user's text."""
_MATCHES_NOTHING = "(?!)"


def pattern_of(strings: Collection[str]) -> re.Pattern[str]:
    """Return a pattern that matches any of the strings, and prefers the longest."""
    longest_first = sorted(strings, key=len, reverse=True)
    return re.compile("|".join(map(re.escape, longest_first)) or _MATCHES_NOTHING)


def escape_controls(value: Any, controls: re.Pattern[str]) -> Any:
    """Return a copy of a JSON value, with `ESCAPE` after the first character of every match of `controls`."""
    if isinstance(value, str):
        text = _RESERVED.sub("", value)
        cuts = [0]
        match = controls.search(text)
        while match:
            cuts.append(match.start() + 1)
            match = controls.search(text, cuts[-1])  # matches may overlap
        return ESCAPE.join(text[start:end] for start, end in pairwise([*cuts, len(text)]))
    if isinstance(value, dict):
        items = cast(dict[Any, Any], value).items()
        return {escape_controls(key, controls): escape_controls(item, controls) for key, item in items}
    if isinstance(value, list | tuple):
        return [escape_controls(item, controls) for item in cast(Sequence[Any], value)]
    if value is None or isinstance(value, int | float):
        return value
    return escape_controls(str(value), controls)


class ControlTokenizer:
    """A tokenizer that produces a control token only where its string was not escaped."""

    def __init__(self, text_tokenizer: TextTokenizer, named: Collection[str]) -> None:
        """Wrap a tokenizer for ordinary text.

        `named` has the strings of the tokens that the model's settings name, such as its `eos_token`. They count as
        special, whatever the tokenizer says.
        """
        from tokenizers import Tokenizer

        self._text_tokenizer = text_tokenizer
        # Unlike the original, this copy recognises special tokens in its input.
        self._tokenizer = Tokenizer.from_str(text_tokenizer.tokenizer.to_str())
        added = self._tokenizer.get_added_tokens_decoder()
        self._added_strings = {token: entry.content for token, entry in added.items() if entry.content.strip()}
        self.added = frozenset(self._added_strings.values())
        """The strings of all *added* tokens, which the tokenizer matches whole, except those that are white space."""
        self.special = self.added & {*named, *(entry.content for entry in added.values() if entry.special)}
        """The strings of the special tokens among them."""

    def encode(self, pieces: Sequence[Piece]) -> tuple[list[int], list[int]]:
        """Return the tokens of the pieces, and for each token the number of its answer.

        A token that spans the border of an answer belongs to that answer.
        """
        # Remove the escapes, and compute where they were and where the pieces end, as offsets in the remaining text.
        parts = "".join(text for text, _ in pieces).split(ESCAPE)
        text = "".join(parts)
        escape_offsets = list(accumulate(map(len, parts[:-1])))
        piece_ends = list(accumulate(len(piece) - piece.count(ESCAPE) for piece, _ in pieces))
        last_piece = len(pieces) - 1

        ids: list[int] = []
        answers: list[int] = []
        for token, start, end in self._tokenize(text, escape_offsets, piece_ends):
            # The pieces that hold the token's first and last character.
            first = min(bisect_right(piece_ends, start), last_piece)
            last = min(bisect_right(piece_ends, max(start, end - 1)), last_piece)
            ids.append(token)
            if first == last:
                answers.append(pieces[first][1])
            else:
                answers.append(max(answer for _, answer in pieces[first : last + 1]))
        return ids, answers

    def _tokenize(self, text: str, escape_offsets: Sequence[int], piece_ends: Sequence[int]) -> Iterator[_Token]:
        """Yield the tokens of a text from which the escapes have been removed.

        Genuine added tokens, which the template wrote, divide the text into stretches. A stretch that contains a forged
        one, which came from the user's text, is encoded again without it.
        """
        encoding = self._tokenizer.encode(text, add_special_tokens=False)
        stretch: list[_Token] = []
        stretch_start = 0
        forged: set[int] = set()
        for token, (start, end) in zip(encoding.ids, encoding.offsets, strict=True):
            string = self._added_strings.get(token)
            if string is None:
                stretch.append((token, start, end))
                continue

            next_escape = bisect_right(escape_offsets, start)
            was_escaped = next_escape < len(escape_offsets) and escape_offsets[next_escape] < end
            is_literal = text[start:end].strip() == string.strip()  # a normalizer may have made it from other text
            if is_literal and not was_escaped:  # a genuine token, which ends the stretch
                if forged:
                    yield from self._encode_as_text(text, stretch_start, start, piece_ends, forged)
                else:
                    yield from stretch
                yield token, start, end
                stretch = []
                stretch_start = end
                forged = set()
                continue

            if is_literal or (string in self.special and token != self._text_tokenizer.unknown):
                forged.add(token)
            stretch.append((token, start, end))

        if forged:
            yield from self._encode_as_text(text, stretch_start, len(text), piece_ends, forged)
        else:
            yield from stretch

    def _encode_as_text(
        self, text: str, begin: int, end: int, piece_ends: Sequence[int], forged: Collection[int]
    ) -> Iterator[_Token]:
        """Encode `text[begin:end]` without the forged tokens.

        The text tokenizer gives no offsets, so each piece is encoded separately, and its tokens all get its range.
        """
        tokenizer = self._text_tokenizer.reserving(*forged)
        borders = {begin, end, *(offset for offset in piece_ends if begin < offset < end)}
        for start, stop in pairwise(sorted(borders)):
            [ids] = tokenizer.encode_all([text[start:stop]], [start > 0])
            for token in ids:
                yield token, start, stop
