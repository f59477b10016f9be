"""Tests of `ChunkQueue`, which lists the chunks that an owner has yet to finish.

A chunk's position counts the appends before its own, and does not change when earlier chunks are discarded.
"""

import random
import time

from swarm.reduce.chunk_queue import ChunkQueue

CHUNKS_OF_7B_MODEL = 66_757


def test_first_position_is_that_of_the_first_unfinished_chunk() -> None:
    rng = random.Random(0)
    queue = ChunkQueue()
    expected_positions = dict[int, int]()
    assert queue.first_position == 0
    assert len(queue) == 0

    for new_chunk in range(500):
        queue.append(new_chunk)
        expected_positions[new_chunk] = new_chunk
        discard_count = min(len(expected_positions), rng.randrange(3))
        for chunk in rng.sample(sorted(expected_positions), discard_count):
            queue.discard(chunk)
            del expected_positions[chunk]

        assert queue.first_position == min(expected_positions.values(), default=0)
        assert len(queue) == len(expected_positions)
        for chunk, position in expected_positions.items():
            assert chunk in queue
            assert queue.position(chunk) == position


def test_chunk_that_is_appended_again_moves_to_the_end() -> None:
    queue = ChunkQueue()

    for chunk in (7, 8, 7):
        queue.append(chunk)

    assert queue.position(7) == 2
    assert queue.first_position == 1

    queue.discard(8)
    assert queue.first_position == 2


def test_a_pass_over_a_large_model_takes_linear_time() -> None:
    queue = ChunkQueue()
    began_s = time.process_time()

    for chunk in range(CHUNKS_OF_7B_MODEL):
        queue.append(chunk)
    for chunk in range(CHUNKS_OF_7B_MODEL):
        assert queue.first_position == chunk
        queue.discard(chunk)

    assert time.process_time() - began_s < 1.0
