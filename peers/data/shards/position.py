"""Describes how far packing has come, in enough detail to resume there and to report what became of the text.

*Packing* tokenizes text files and writes the tokens into shards, of which one is *open* for writing at a time.
`pack.py` stores these types in its journal, the file from which an interrupted command resumes.
"""

from collections import Counter

import msgspec

from peers.data.shards.layout import TokenType
from peers.data.shards.manifest import ShardEntry
from peers.data.shards.pieces import END
from peers.documents.remarks import Remark
from peers.terminal.figures import format_count


class PackTally(msgspec.Struct, frozen=True, kw_only=True):
    """Counts of the ways in which the tokens packed so far differ from their text."""

    text_bytes: int = 0
    lost_bytes: float = 0.0
    """An estimate of the bytes that decoding the tokens would not restore."""
    unknown_tokens: int = 0
    separators: int = 0
    """How often the tokenizer's separator has ended a document in a plain text file."""
    ignored_ends: int = msgspec.field(default=0, name="idle_ends")
    """How often the usual end-of-text string `END` has stayed plain text, because this tokenizer uses another one."""
    conversations: dict[str, int] = msgspec.field(default_factory=dict[str, int])
    """The conversations that were skipped or cut, by `peers.data.chat.Cause`."""
    unscored: int = 0
    """The held-out documents that have a duplicate. They are counted only at the end, so adding ignores them."""

    def __add__(self, other: PackTally) -> PackTally:
        return PackTally(
            text_bytes=self.text_bytes + other.text_bytes,
            lost_bytes=self.lost_bytes + other.lost_bytes,
            unknown_tokens=self.unknown_tokens + other.unknown_tokens,
            separators=self.separators + other.separators,
            ignored_ends=self.ignored_ends + other.ignored_ends,
            conversations=dict(Counter(self.conversations) + Counter(other.conversations)),
        )

    @property
    def lost_share(self) -> float:
        """The estimated fraction of the text that the tokenizer loses."""
        return self.lost_bytes / max(1, self.text_bytes)

    def warnings(self, separator: str) -> list[str]:
        """Return a sentence for each way in which the tokens differ from the text."""
        warnings: list[str] = []
        if self.unscored:
            warnings.append(
                f"held-out documents that are not scored, since they have a duplicate: {self.unscored:,}; if no others "
                "remain, there is no held-out loss until you drop duplicates"
            )
        if self.separators:
            warnings.append(
                f"{separator} occurs {format_count(self.separators, 'time')} in plain text files, and ends a document "
                "there; in rows it stays text"
            )
        if self.ignored_ends:
            warnings.append(
                f"{END} occurs {format_count(self.ignored_ends, 'time')} in plain text files, and stays text: to end "
                f"documents there, replace it with this tokenizer's {separator}"
            )
        if self.lost_bytes or self.unknown_tokens:
            share = _format_percent(100 * self.lost_share)
            unknown = f" ({format_count(self.unknown_tokens, 'unknown token')})" if self.unknown_tokens else ""
            warnings.append(
                f"the tokenizer loses {share} of the text{unknown}: it lacks, drops or normalises characters, and a "
                "model cannot learn those"
            )
        return warnings


def _format_percent(percent: float) -> str:
    if percent >= 10:
        return f"about {percent:.0f}%"
    if percent >= 0.1:
        return f"about {percent:.1f}%"
    return "less than 0.1%"


class PackPosition(msgspec.Struct, frozen=True, kw_only=True):
    """A point between two pieces of the input (`pieces.py`), up to which all tokens have been written."""

    file: int = 0
    """The index of the file that is being read."""
    pieces: int = 0
    """The number of pieces of that file that are packed."""
    shards: tuple[ShardEntry, ...] = ()
    """The finished shards."""
    source: int = 0
    """The data set of the open shard, as in `ShardEntry.source`."""
    open_dtype: TokenType = msgspec.field(default="uint16", name="tokens_are")
    """The type of the open shard's tokens."""
    open_tokens: int = 0
    """The number of tokens in the open shard."""
    open_documents: int = 0
    """The number of documents that have ended in the open shard."""
    tally: PackTally = PackTally()
    skipped: tuple[tuple[int, int], ...] = ()
    """For each earlier file that had rows without text, its index and the number of those rows."""
    remarks: tuple[tuple[Remark, dict[int, int]], ...] = ()
    """For each remark, its counts in the earlier files, by their indices."""

    @property
    def tokens(self) -> int:
        """The number of tokens written so far."""
        return sum(shard.tokens for shard in self.shards) + self.open_tokens
