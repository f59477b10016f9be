"""How far packing has come: enough to go on from there, and to tell what became of the text."""

from collections import Counter

import msgspec

from peers.data.formats.remarks import Remark
from peers.data.shards.layout import TokenType
from peers.data.shards.manifest import ShardEntry
from peers.data.shards.pieces import END
from peers.terminal.figures import format_count


class PackTally(msgspec.Struct, frozen=True, kw_only=True):
    """Counts over all text that was encoded."""

    text_bytes: int = 0
    lost_bytes: float = 0.0
    unknown_tokens: int = 0
    separators: int = 0
    idle_ends: int = 0
    conversations: dict[str, int] = msgspec.field(default_factory=dict[str, int])
    """Those that were skipped or cut, by `peers.data.chat.Cause`."""
    unscored: int = 0
    """Held-out documents that have a copy. They are counted at the end."""

    def __add__(self, other: "PackTally") -> "PackTally":
        return PackTally(
            text_bytes=self.text_bytes + other.text_bytes,
            lost_bytes=self.lost_bytes + other.lost_bytes,
            unknown_tokens=self.unknown_tokens + other.unknown_tokens,
            separators=self.separators + other.separators,
            idle_ends=self.idle_ends + other.idle_ends,
            conversations=dict(Counter(self.conversations) + Counter(other.conversations)),
        )

    @property
    def lost_share(self) -> float:
        return self.lost_bytes / max(1, self.text_bytes)

    def sentences(self, separator: str) -> list[str]:
        """The ways in which the tokens differ from the text."""
        said: list[str] = []
        if self.unscored:
            said.append(
                f"held-out documents that are not scored, since they have a duplicate: {self.unscored:,}; if no others "
                "remain, there is no held-out loss until you drop duplicates"
            )
        if self.separators:
            said.append(
                f"{separator} occurs {format_count(self.separators, 'time')} in plain text files, and ends a document "
                "there; in rows it stays text"
            )
        if self.idle_ends:
            said.append(
                f"{END} occurs {format_count(self.idle_ends, 'time')} in plain text files, and stays text: to end "
                f"documents there, replace it with this tokenizer's {separator}"
            )
        if self.lost_bytes or self.unknown_tokens:
            percent = 100 * self.lost_share
            share = f"about {percent:.{0 if percent >= 10 else 1}f}%" if percent >= 0.1 else "less than 0.1%"
            unknown = f" ({format_count(self.unknown_tokens, 'unknown token')})" if self.unknown_tokens else ""
            said.append(
                f"the tokenizer loses {share} of the text{unknown}: it lacks, drops or normalises characters, and a "
                "model cannot learn those"
            )
        return said


class PackPosition(msgspec.Struct, frozen=True, kw_only=True):
    """A place between two pieces of the text. All tokens before it are written."""

    file: int = 0
    """Place of the file that is being read."""
    pieces: int = 0
    """Pieces of that file that are packed."""
    shards: tuple[ShardEntry, ...] = ()
    """The finished shards."""
    source: int = 0
    """Data set of the open shard, like `ShardEntry.source`."""
    tokens_are: TokenType = "uint16"
    """In the open shard."""
    open_tokens: int = 0
    open_documents: int = 0
    """Documents that have ended in the open shard."""
    tally: PackTally = PackTally()
    skipped: tuple[tuple[int, int], ...] = ()
    """For earlier files that had rows without text: the place of the file, and the number of such rows."""
    remarks: tuple[tuple[Remark, dict[int, int]], ...] = ()
    """The counts of earlier files, by their places."""

    @property
    def tokens(self) -> int:
        return sum(shard.tokens for shard in self.shards) + self.open_tokens
