"""`ByteSampler` draws batches for models whose tokens are bytes, reproducibly for each seed and round.

Each row of a batch is a window at a random offset in the concatenated files. It has one byte more than the sequence
length, because the last input needs a target too.
"""

from itertools import islice
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from peers.data.batches import ByteSampler, own_seed
from swarm.errors import DataError

SEQUENCE_LENGTH = 9
FILE_SIZES = (20, 2_000, 50_000)
VALUES_PER_FILE = 50


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    """Three files, of which the first has only the byte values 0 to 49, the second 50 to 99, and so on."""
    paths = []
    for number, size_bytes in enumerate(FILE_SIZES):
        lowest_value = number * VALUES_PER_FILE
        path = tmp_path / f"{number}.txt"
        path.write_bytes(bytes(lowest_value + offset % VALUES_PER_FILE for offset in range(size_bytes)))
        paths.append(path)
    return paths


def make_sampler(paths: list[Path], *, seed: int, batch_size: int = 4) -> ByteSampler:
    return ByteSampler(paths, batch_size, SEQUENCE_LENGTH, seed)


def draw_rows(sampler: ByteSampler, *, batches: int, round_number: int = 0) -> NDArray[np.int64]:
    """Return all rows of a round's first batches."""
    return np.concatenate(list(islice(sampler.batches(round_number), batches)))


def test_rows_are_windows_sampled_in_proportion_to_file_size(files: list[Path]) -> None:
    rows = draw_rows(make_sampler(files, seed=1, batch_size=4), batches=2500)

    assert rows.shape == (4 * 2500, SEQUENCE_LENGTH + 1)
    assert rows.dtype == np.int64
    all_text = b"".join(path.read_bytes() for path in files)
    assert all(bytes(row.astype(np.uint8)) in all_text for row in rows[:200])

    file_of_row = rows[:, 0] // VALUES_PER_FILE
    shares = np.bincount(file_of_row) / len(rows)
    expected_shares = np.array(FILE_SIZES) / sum(FILE_SIZES)
    max_standard_error = np.sqrt(0.5 * 0.5 / len(rows))  # that of a share of one half
    assert abs(shares - expected_shares).max() < 4 * max_standard_error


def test_short_and_empty_files_are_joined_with_their_neighbours(tmp_path: Path) -> None:
    texts = {tmp_path / "a": b"01234", tmp_path / "b": b"", tmp_path / "c": b"56789"}
    for path, text in texts.items():
        path.write_bytes(text)

    (row,) = draw_rows(make_sampler(list(texts), seed=0, batch_size=1), batches=1)

    assert bytes(row.astype(np.uint8)) == b"0123456789"


def test_sampling_seeds_differ_between_peers_and_are_reproducible() -> None:
    seeds = [own_seed(0, "12D3KooWa"), own_seed(0, "12D3KooWb"), own_seed(1, "12D3KooWa"), own_seed(1, "12D3KooWb")]

    assert len(set(seeds)) == len(seeds)
    assert min(seeds) >= 0
    assert own_seed(0, "12D3KooWa") == seeds[0]


def test_the_last_byte_of_a_file_can_be_drawn(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(bytes(range(11)))  # one byte more than a row, so there are two windows

    rows = draw_rows(make_sampler([path], seed=0, batch_size=8), batches=8)

    assert set(rows[:, 0].tolist()) == {0, 1}
    assert rows.max() == 10


def test_same_seed_and_round_repeat_and_others_differ(files: list[Path]) -> None:
    def draw(seed: int, round_number: int) -> bytes:
        return draw_rows(make_sampler(files, seed=seed), batches=3, round_number=round_number).tobytes()

    first = draw(seed=1, round_number=5)
    next_round = draw(seed=1, round_number=6)
    other_seed = draw(seed=2, round_number=5)

    assert draw(seed=1, round_number=5) == first
    assert len({first, next_round, other_seed}) == 3


def test_rounds_do_not_depend_on_what_was_drawn_before(files: list[Path]) -> None:
    used = make_sampler(files, seed=1)
    draw_rows(used, batches=7, round_number=0)
    fresh = make_sampler(files, seed=1)

    assert np.array_equal(next(used.batches(round_number=3)), next(fresh.batches(round_number=3)))


def test_missing_files_are_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no text files"):
        make_sampler([], seed=0)
    with pytest.raises(DataError, match="cannot be read"):
        make_sampler([tmp_path / "absent"], seed=0)


def test_text_shorter_than_one_row_is_refused(files: list[Path]) -> None:
    total_bytes = sum(FILE_SIZES)
    message = f"together has {total_bytes} bytes; a training sequence needs {total_bytes + 1}"

    with pytest.raises(DataError, match=message):
        ByteSampler(files, batch_size=4, sequence_length=total_bytes, seed=0)
