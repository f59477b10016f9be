"""Counts the conversations that are skipped or cut, and describes the causes to the user."""

import threading
from collections import Counter, defaultdict
from collections.abc import Mapping
from enum import StrEnum

from peers.documents.remarks import format_counts_by_file
from swarm.text.escaping import printable


class Cause(StrEnum):
    """The reason why a conversation is skipped or cut. `_DESCRIPTIONS` explains each."""

    EMPTY = "empty"
    NO_ANSWER = "no_answer"
    MARKED = "marked"
    MEDIA = "media"
    NO_TOOLS = "no_tools"
    REFUSED = "refused"
    TOO_LONG = "too_long"
    CUT_BEHIND = "cut_behind"
    CUT_INSIDE = "cut_inside"


_CUT_CAUSES = (Cause.CUT_BEHIND, Cause.CUT_INSIDE)
"""The causes for which a part of the conversation is still learnt."""
_DESCRIPTIONS = {
    Cause.EMPTY: "rows skipped, since their conversation or prompt is null or empty",
    Cause.NO_ANSWER: "conversations skipped, since they have no answer",
    Cause.MARKED: "conversations skipped, since their row is marked as not to be learnt",
    Cause.MEDIA: "conversations skipped, since they are about an image, a video or a sound",
    Cause.NO_TOOLS: "conversations skipped, since the model's chat template knows no tool calls",
    Cause.REFUSED: "conversations skipped, since the model's chat template refuses their turns",
    Cause.TOO_LONG: "conversations skipped, since their prompt alone fills the context",
    Cause.CUT_BEHIND: "conversations longer than the context, cut behind the last whole answer that fits",
    Cause.CUT_INSIDE: "conversations longer than the context, cut inside their first answer",
}
_REMEDIES = {
    Cause.NO_ANSWER: "; give each a turn of the assistant, a completion or an output, with no mark against it",
    Cause.REFUSED: "; many templates take no system turn, or only turns that alternate",
    Cause.TOO_LONG: "; shorten the prompts, or take a larger sequence length",
}


class ConversationTally:
    """The number of skipped or cut conversations by cause and file. Several threads may call `add` at once."""

    def __init__(self, counts: Mapping[str, int] | None = None) -> None:
        """Start from stored counts, if any. Causes that this release does not know are ignored."""
        stored = counts or {}
        self.counts = Counter({cause: stored[cause] for cause in Cause if stored.get(cause)})
        self._first_location: dict[Cause, str] = {}
        self._counts_by_file = defaultdict[Cause, Counter[str]](Counter)
        self._lock = threading.Lock()

    def add(self, cause: Cause, where: str = "", file: str = "") -> None:
        """Count one conversation. `where` is the location of its row, for messages."""
        with self._lock:
            self.counts[cause] += 1
            self._counts_by_file[cause][file] += 1
            self._first_location.setdefault(cause, where)

    def update(self, later: ConversationTally) -> None:
        """Add the counts of a tally that covers later rows."""
        self.counts.update(later.counts)
        self._first_location = later._first_location | self._first_location
        for cause, files in later._counts_by_file.items():
            self._counts_by_file[cause].update(files)

    @property
    def skipped(self) -> int:
        """The number of conversations of which nothing is learnt."""
        return sum(count for cause, count in self.counts.items() if cause not in _CUT_CAUSES)

    @property
    def anonymous_lines(self) -> list[str]:
        """A sentence for each cause. None of them names a file, so a trainer may send them to the node as warnings."""
        return [self._summary(cause) for cause in Cause if self.counts[cause]]

    @property
    def lines(self) -> list[str]:
        """A sentence for each cause with its files, its first location and a remedy, safe to print on a terminal."""
        return [
            printable(self._summary(cause) + self._locations(cause) + _REMEDIES.get(cause, ""))
            for cause in Cause
            if self.counts[cause]
        ]

    def _locations(self, cause: Cause) -> str:
        files = self._counts_by_file[cause]
        first = self._first_location.get(cause)
        details: list[str] = []
        has_named_file = any(name for name in files)
        # The first location names its file, so a single file need not be listed as well.
        if has_named_file and (len(files) > 1 or not first):
            details.append(format_counts_by_file(files))
        if first:
            details.append(f"first: {first}")
        return f" ({'; '.join(details)})" if details else ""

    def _summary(self, cause: Cause) -> str:
        return f"{_DESCRIPTIONS[cause]}: {self.counts[cause]:,}"
