"""Tests of `ChunkQueue`, the order of an owner's chunks, against a simple oracle and at a large model's size."""

import random
import time

from swarm.reduce.chunk_queue import ChunkQueue

CHUNKS = 66_757
"""The chunks of 7 billion parameters."""


def test_first_position_is_that_of_the_first_unfinished_chunk() -> None:
    rng = random.Random(0)
    queue = ChunkQueue()
    oracle = dict[int, int]()
    assert (queue.first_position, len(queue)) == (0, 0)
    for number in range(500):
        queue.append(number)
        oracle[number] = number
        for chunk in rng.sample(sorted(oracle), min(len(oracle), rng.randrange(3))):
            queue.discard(chunk)
            del oracle[chunk]
        assert queue.first_position == min(oracle.values(), default=0)
        assert len(queue) == len(oracle)
        assert all(chunk in queue and queue.position(chunk) == place for chunk, place in oracle.items())


def test_chunk_that_is_appended_again_moves_to_the_end() -> None:
    queue = ChunkQueue()
    for chunk in (7, 8, 7):
        queue.append(chunk)
    assert (queue.position(7), queue.first_position) == (2, 1)
    queue.discard(8)
    assert queue.first_position == 2


def test_a_pass_over_a_large_model_takes_linear_time() -> None:
    queue = ChunkQueue()
    began_s = time.process_time()
    for chunk in range(CHUNKS):
        queue.append(chunk)
    for chunk in range(CHUNKS):
        assert queue.first_position == chunk
        queue.discard(chunk)
    assert time.process_time() - began_s < 1.0
