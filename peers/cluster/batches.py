"""Continues a job's text where the folder's earlier jobs have stopped, with any number of data-parallel ranks.

A loader splits the text by that number, so a position in the text means nothing under another split. The first job's
split therefore stays. Its ranks' shares are called *streams*, and the ranks of later jobs take their batches in turn:
batch n is batch n // streams of stream n % streams. For example, if the first job had 2 ranks and this one has 3, its
ranks begin with the batches 0 of stream 0, 0 of stream 1, and 1 of stream 0.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence

_log = logging.getLogger(__name__)


class Batches[T]:
    """An iterator over one rank's batches."""

    def __init__(
        self, open_stream: Callable[[int, int], tuple[Iterable[T], int]], rank: int, ranks: int, batch_tokens: int
    ) -> None:
        """Begin at the start of the text, with one stream for each rank.

        Args:
            open_stream: `open_stream(stream, streams)` returns a loader, and the tokens that it has already passed.
            batch_tokens: The number of tokens in one rank's batch.
        """
        self._open_stream = open_stream
        self._rank = rank
        self._ranks = ranks
        self._batch_tokens = batch_tokens
        self._streams = ranks
        self._passed_batches = 0
        """The number of batches that all ranks together have taken or skipped."""
        self._loaders: dict[tuple[int, int], Iterator[T]] = {}
        self.read_tokens: dict[tuple[int, int], int] = {}
        """The tokens that each open loader has passed, by the arguments of `open_stream`."""

    @property
    def position(self) -> list[int]:
        """The number of streams, and the most tokens that were read from any of them."""
        batches_per_stream = _ceil_div(self._passed_batches, self._streams)
        return [self._streams, max([batches_per_stream * self._batch_tokens, *self.read_tokens.values()])]

    def skip_past(self, position: Sequence[int]) -> None:
        """Skip all text before an earlier `position`. Raises ValueError for the position of another kind of job."""
        if len(position) != 2 or position[0] < 1:
            raise ValueError(
                f"another kind of job has left its position {list(position)} in the folder: "
                "give this job new text, and remove position-*.json"
            )

        streams, tokens = position
        passed_batches = streams * _ceil_div(tokens, self._batch_tokens)
        if streams == self._streams:
            passed_batches = max(passed_batches, self._passed_batches)
        self._streams = streams
        self._passed_batches = passed_batches

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        index_in_stream, stream = divmod(self._passed_batches + self._rank, self._streams)
        first_token = index_in_stream * self._batch_tokens
        key = (stream, self._streams)
        if key not in self._loaders:
            loader, self.read_tokens[key] = self._open_stream(*key)
            self._loaders[key] = iter(loader)
            skipped = first_token - self.read_tokens[key]
            if skipped > 0 and stream == 0:
                _log.warning("the job skips %d tokens of each share of its text, which were used before", skipped)

        # A loader cannot seek, so the batches before ours are read and dropped.
        self._passed_batches += self._ranks
        while True:
            batch = next(self._loaders[key])
            start = self.read_tokens[key]
            self.read_tokens[key] += self._batch_tokens
            if start >= first_token:
                return batch


def _ceil_div(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor
