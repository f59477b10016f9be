"""Limits the parser process's time by its progress, so that a long document is read and a hanging parser is stopped."""

import os
from collections.abc import Callable

from peers.documents.limits import ParserLimits
from peers.documents.remarks import MailPlace
from swarm.platform.limits import limit_processor_time

_MIN_EXTENSION_SHARE = 0.1
"""The limit is not moved for less than this share of a step's time, because each move takes a message."""


class Timer:
    """Ends this process when a document has used up its processor time."""

    def __init__(self, limits: ParserLimits, announce: Callable[[float, MailPlace | None], None]) -> None:
        """`announce` is told each new limit, and the mail to which it applies."""
        self._limits = limits
        self._announce = announce
        self._mail: MailPlace | None = None
        self._started_s = 0.0
        self._deadline_s = 0.0

    def start(self, size_bytes: int, mail: MailPlace | None = None) -> None:
        """Begin with a document of this size."""
        self._mail = mail
        self._started_s = _processor_time_s()
        self._set(self._limits.seconds_for(size_bytes), self._started_s)

    def extend(self, size_bytes: int) -> None:
        """Allow the time for another step of this size. A larger step that is still under way keeps its time."""
        now_s = _processor_time_s()
        limit_s = min(self._limits.seconds_for(size_bytes), self._started_s + self._limits.max_s - now_s)
        if limit_s > 0 and now_s + limit_s > self._deadline_s + _MIN_EXTENSION_SHARE * self._limits.base_s:
            self._set(limit_s, now_s)

    def _set(self, limit_s: float, now_s: float) -> None:
        self._deadline_s = now_s + limit_s
        limit_processor_time(limit_s)
        self._announce(limit_s, self._mail)


def _processor_time_s() -> float:
    times = os.times()
    return times.user + times.system
