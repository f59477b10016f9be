"""Counts the conversations that are skipped or cut, by cause."""

import threading
from collections import Counter, defaultdict
from collections.abc import Mapping
from enum import StrEnum

from peers.data.formats.remarks import format_counts_by_file
from swarm.text.escaping import printable


class Cause(StrEnum):
    """Why a conversation is not learnt as it stands in its row."""

    EMPTY = "empty"
    NO_ANSWER = "no_answer"
    MARKED = "marked"
    MEDIA = "media"
    NO_TOOLS = "no_tools"
    REFUSED = "refused"
    TOO_LONG = "too_long"
    CUT_BEHIND = "cut_behind"
    CUT_INSIDE = "cut_inside"


_KEPT = (Cause.CUT_BEHIND, Cause.CUT_INSIDE)
_SAID = {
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
    """Counts by cause and file, and the first place of each. Several threads may add to it."""

    def __init__(self, counts: Mapping[str, int] | None = None) -> None:
        """`counts` are stored ones; causes that this release lacks are left out."""
        stored = counts or {}
        self.counts = Counter({cause: stored[cause] for cause in Cause if stored.get(cause)})
        self._first: dict[Cause, str] = {}
        self._files = defaultdict[Cause, Counter[str]](Counter)
        self._lock = threading.Lock()

    def add(self, cause: Cause, where: str = "", file: str = "") -> None:
        with self._lock:
            self.counts[cause] += 1
            self._files[cause][file] += 1
            self._first.setdefault(cause, where)

    def update(self, later: "ConversationTally") -> None:
        self.counts.update(later.counts)
        self._first = later._first | self._first
        for cause, files in later._files.items():
            self._files[cause].update(files)

    @property
    def skipped(self) -> int:
        return sum(count for cause, count in self.counts.items() if cause not in _KEPT)

    @property
    def anonymous_lines(self) -> list[str]:
        """A sentence for each cause. It names no file, so a trainer's warnings may hold it."""
        return [self._line(cause) for cause in Cause if self.counts[cause]]

    @property
    def lines(self) -> list[str]:
        """The same with the files, the first place and a remedy, safe for a terminal."""
        return [printable(self._line(cause) + self._places(cause)) for cause in Cause if self.counts[cause]]

    def _places(self, cause: Cause) -> str:
        files, first = self._files[cause], self._first.get(cause)
        places = [format_counts_by_file(files)] if any(files) and (len(files) > 1 or not first) else []
        places += [f"first: {first}"] if first else []
        return f" ({'; '.join(places)})" * bool(places) + _REMEDIES.get(cause, "")

    def _line(self, cause: Cause) -> str:
        return f"{_SAID[cause]}: {self.counts[cause]:,}"
