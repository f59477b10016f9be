"""Byte batches: windows of the files, shares by size, reproducible by seed and round."""

from itertools import islice
from pathlib import Path

import numpy as np
import pytest

from peers.data.batches import ByteSampler, own_seed
from swarm.errors import DataError


@pytest.fixture
def texts(tmp_path: Path) -> list[Path]:
    """Three files of very different size, told apart by their byte values."""
    paths: list[Path] = []
    for number, size_bytes in enumerate((20, 2_000, 50_000)):
        paths.append(tmp_path / f"{number}.txt")
        paths[-1].write_bytes(bytes(number * 50 + i % 50 for i in range(size_bytes)))
    return paths


def test_rows_are_windows_sampled_in_proportion_to_file_size(texts: list[Path]) -> None:
    sampler = ByteSampler(texts, batch_size=4, sequence_length=9, seed=1)
    rows = np.concatenate(list(islice(sampler.batches(0), 2500)))
    assert rows.shape == (10_000, 10)
    assert rows.dtype == np.int64
    whole = b"".join(path.read_bytes() for path in texts)
    assert all(bytes(row.astype(np.uint8)) in whole for row in rows[:200])
    shares = np.bincount(rows[:, 0] // 50) / len(rows)
    sizes = np.array([20, 2_000, 50_000]) / 52_020
    assert abs(shares - sizes).max() < 4 * np.sqrt(0.25 / len(rows))


def test_short_and_empty_files_are_joined_with_their_neighbours(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in "abc"]
    for path, text in zip(paths, (b"01234", b"", b"56789"), strict=True):
        path.write_bytes(text)
    (row,) = next(ByteSampler(paths, 1, 9, seed=0).batches(0))
    assert bytes(row.astype(np.uint8)) == b"0123456789"


def test_sampling_seeds_differ_between_peers_and_are_reproducible() -> None:
    seeds = [own_seed(seed, peer) for seed in (0, 1) for peer in ("12D3KooWa", "12D3KooWb")]
    assert len(set(seeds)) == 4
    assert min(seeds) >= 0
    assert own_seed(0, "12D3KooWa") == seeds[0]


def test_the_last_byte_of_a_file_can_be_drawn(tmp_path: Path) -> None:
    path = tmp_path / "a"
    path.write_bytes(bytes(range(11)))
    rows = np.concatenate(list(islice(ByteSampler([path], 8, 9, seed=0).batches(0), 8)))
    assert set(rows[:, 0].tolist()) == {0, 1}
    assert rows.max() == 10


def test_same_seed_and_round_repeat_and_others_differ(texts: list[Path]) -> None:
    def draw(seed: int, round_number: int) -> bytes:
        sampler = ByteSampler(texts, 4, 9, seed)
        return np.concatenate(list(islice(sampler.batches(round_number), 3))).tobytes()

    assert draw(1, 5) == draw(1, 5)
    assert len({draw(1, 5), draw(1, 6), draw(2, 5)}) == 3


def test_rounds_do_not_depend_on_what_was_drawn_before(texts: list[Path]) -> None:
    sampler = ByteSampler(texts, 4, 9, seed=1)
    list(islice(sampler.batches(0), 7))
    fresh = ByteSampler(texts, 4, 9, seed=1)
    assert (next(sampler.batches(3)) == next(fresh.batches(3))).all()


def test_unusable_files_are_refused(tmp_path: Path, texts: list[Path]) -> None:
    with pytest.raises(DataError, match="no text files"):
        ByteSampler([], 4, 9, 0)
    with pytest.raises(DataError, match=r"together has 52020 bytes; a training sequence needs 52021"):
        ByteSampler(texts, 4, 52_020, 0)
    with pytest.raises(DataError, match="cannot be read"):
        ByteSampler([tmp_path / "absent"], 4, 9, 0)
