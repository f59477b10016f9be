"""A restarted cluster job continues reading after the previous one, whatever their numbers of ranks."""

from collections.abc import Iterator
from functools import partial
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.cluster.batches import Batches


def loader(tokens: int, first: int, stream: int, streams: int) -> tuple[Iterator[range], int]:
    """Each stream is one stretch of the text."""
    return (range(start, start + tokens) for start in count(10**6 * stream // streams + first, tokens)), first


@given(st.lists(st.tuples(st.integers(1, 6), st.integers(1, 4), st.integers(1, 9), st.integers(0, 30)), max_size=6))
def test_no_token_is_read_twice_and_few_are_left_out(jobs: list[tuple[int, int, int, int]]) -> None:
    position = list[int]()
    read = list[int]()
    for ranks, tokens, steps, checkpoint in jobs:
        streams, before = position or (ranks, 0)
        resumed = checkpoint * (ranks == streams)
        job = [Batches(partial(loader, tokens, resumed), rank, ranks, tokens) for rank in range(ranks)]
        for _ in range(steps):
            for batches in job:
                batches.skip_past([streams, before])
                read += next(batches)
        position = job[0].position
        assert position[1] < max(before, resumed) + tokens * (steps * ranks / streams + 2)
    assert len(set(read)) == len(read)


@pytest.mark.parametrize("position", [[7], [0, 7], [1, 2, 3]])
def test_the_position_of_another_kind_of_job_is_refused(position: list[int]) -> None:
    with pytest.raises(ValueError, match="remove position-"):
        Batches(partial(loader, 1, 0), 0, 1, 1).skip_past(position)
