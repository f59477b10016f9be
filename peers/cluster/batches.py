"""Reads a job's text on from where the folder's earlier jobs have stopped, with any number of data-parallel ranks.

A loader splits the text by that number, so a place in the text means nothing under another split. The first job's
split therefore stays: its ranks' shares are the *streams*, and the ranks of later jobs take their batches in turn.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Generic, TypeVar

_log = logging.getLogger(__name__)
T = TypeVar("T")


class Batches(Generic[T]):
    """One rank's batches. `open_stream(stream, streams)` gives a loader, and the tokens that it has left behind."""

    def __init__(
        self, open_stream: Callable[[int, int], tuple[Iterable[T], int]], rank: int, ranks: int, batch_tokens: int
    ) -> None:
        self._open_stream, self._rank, self._ranks, self._batch_tokens = open_stream, rank, ranks, batch_tokens
        self._streams = ranks
        self._turn = 0
        """Batches that all ranks have left behind. Batch n is the (n // streams)th one of stream n % streams."""
        self._loaders: dict[tuple[int, int], Iterator[T]] = {}
        self.read_tokens: dict[tuple[int, int], int] = {}
        """Of each open loader, by the arguments of `open_stream`."""

    @property
    def position(self) -> list[int]:
        """The number of streams, and the most tokens that were read of any."""
        return [self._streams, max([-(-self._turn // self._streams) * self._batch_tokens, *self.read_tokens.values()])]

    def skip_past(self, position: Sequence[int]) -> None:
        """Leaves out all text before an earlier `position`. Raises ValueError for that of another kind of job."""
        if len(position) != 2 or position[0] < 1:
            raise ValueError(
                f"another kind of job has left its position {list(position)} in the folder: "
                "give this job new text, and remove position-*.json"
            )
        streams, tokens = position
        turn = streams * -(-tokens // self._batch_tokens)
        self._streams, self._turn = streams, max(turn, self._turn) if streams == self._streams else turn

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        number, stream = divmod(self._turn + self._rank, self._streams)
        key, first_token = (stream, self._streams), number * self._batch_tokens
        if key not in self._loaders:
            loader, self.read_tokens[key] = self._open_stream(*key)
            self._loaders[key] = iter(loader)
            if (skipped := first_token - self.read_tokens[key]) > 0 and stream == 0:
                _log.warning("the job skips %d tokens of each share of its text, which were used before", skipped)
        self._turn += self._ranks
        while True:
            batch, start = next(self._loaders[key]), self.read_tokens[key]
            self.read_tokens[key] += self._batch_tokens
            if start >= first_token:
                return batch
