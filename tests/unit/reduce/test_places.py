"""Tests of `ChunkQueue`, the order of an owner's chunks, against a simple oracle and at a large model's size."""

import random
import time

from swarm.reduce.owner import ChunkQueue

CHUNKS = 66_757
"""The chunks of 7 billion parameters."""


def test_first_position_is_that_of_the_first_unfinished_chunk() -> None:
    chance = random.Random(0)
    places = ChunkQueue()
    oracle = dict[int, int]()
    assert (places.first_position, len(places)) == (0, 0)
    for number in range(500):
        places.append(number)
        oracle[number] = number
        for chunk in chance.sample(sorted(oracle), min(len(oracle), chance.randrange(3))):
            places.discard(chunk)
            del oracle[chunk]
        assert places.first_position == min(oracle.values(), default=0)
        assert len(places) == len(oracle)
        assert all(chunk in places and places.position(chunk) == place for chunk, place in oracle.items())


def test_chunk_that_is_appended_again_moves_to_the_end() -> None:
    places = ChunkQueue()
    for chunk in (7, 8, 7):
        places.append(chunk)
    assert (places.position(7), places.first_position) == (2, 1)
    places.discard(8)
    assert places.first_position == 2


def test_a_pass_over_a_large_model_takes_linear_time() -> None:
    places = ChunkQueue()
    began_s = time.process_time()
    for chunk in range(CHUNKS):
        places.append(chunk)
    for chunk in range(CHUNKS):
        assert places.first_position == chunk
        places.discard(chunk)
    assert time.process_time() - began_s < 1.0
