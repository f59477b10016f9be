"""A restarted cluster job continues reading the text after the previous job, whatever their numbers of ranks.

The first job splits the text into one *stream* for each of its ranks, and later jobs keep that split. A job hands a
*position* to the next one: the number of streams, and the most tokens that were read from any of them.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.cluster.batches import Batches

TEXT_TOKENS = 10**6


@dataclass
class Job:
    ranks: int
    batch_tokens: int
    steps: int
    checkpoint_tokens: int
    """The tokens that each loader has already passed, if the job can resume from a checkpoint of its own."""


JOBS = st.builds(
    Job,
    ranks=st.integers(1, 6),
    batch_tokens=st.integers(1, 4),
    steps=st.integers(1, 9),
    checkpoint_tokens=st.integers(0, 30),
)


def open_stream(stream: int, streams: int, *, batch_tokens: int, passed_tokens: int) -> tuple[Iterator[range], int]:
    """Return a loader of one stretch of a text whose tokens are 0, 1, 2, ..., and the tokens that it has passed."""
    first_token = TEXT_TOKENS * stream // streams + passed_tokens
    batches = (range(start, start + batch_tokens) for start in count(first_token, batch_tokens))
    return batches, passed_tokens


@given(st.lists(JOBS, max_size=6))
def test_no_token_is_read_twice_and_few_are_left_out(jobs: list[Job]) -> None:
    position = [jobs[0].ranks, 0] if jobs else []
    read_tokens: list[int] = []
    for job in jobs:
        streams, tokens_before = position
        # A loader's checkpoint means nothing under another split.
        resumed_tokens = job.checkpoint_tokens if job.ranks == streams else 0
        opener = partial(open_stream, batch_tokens=job.batch_tokens, passed_tokens=resumed_tokens)
        readers = [Batches(opener, rank, job.ranks, job.batch_tokens) for rank in range(job.ranks)]

        for _ in range(job.steps):
            for reader in readers:
                reader.skip_past(position)
                read_tokens += next(reader)
        position = readers[0].position

        # Rounding up to whole batches loses less than one at the job's start, and less than one at its end.
        _, tokens_after = position
        batches_per_stream = job.steps * job.ranks / streams
        assert tokens_after < max(tokens_before, resumed_tokens) + job.batch_tokens * (batches_per_stream + 2)

    assert len(set(read_tokens)) == len(read_tokens)


@pytest.mark.parametrize("position", [[7], [0, 7], [1, 2, 3]], ids=["too short", "no streams", "too long"])
def test_the_position_of_another_kind_of_job_is_refused(position: list[int]) -> None:
    batches = Batches(partial(open_stream, batch_tokens=1, passed_tokens=0), rank=0, ranks=1, batch_tokens=1)

    with pytest.raises(ValueError, match="remove position-"):
        batches.skip_past(position)
