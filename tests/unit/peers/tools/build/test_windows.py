"""Tests the *windows*, random pieces of text of a fixed length in tokens, on which a member continues pretraining.

A window depends only on its number and the seed, so that a resumed training sees the same ones. Some windows carry a
*canary*, a random secret that later shows whether the model memorises its data.
"""

from pathlib import Path

import numpy as np
import pytest

from peers.privacy.extraction import new_canaries
from peers.tools.build.windows import Windows, place_canaries
from swarm.errors import DataError

WINDOW_COUNT = 40
WINDOW_TOKENS = 64
FIRST_WORD_ID = 1000


@pytest.fixture
def text_file(tmp_path: Path) -> Path:
    """A file of 2,800 bytes."""
    path = tmp_path / "a.txt"
    path.write_bytes(b"a word or two " * 200)
    return path


@pytest.fixture
def two_files(text_file: Path, tmp_path: Path) -> list[Path]:
    file_of_all_bytes = tmp_path / "b.txt"
    file_of_all_bytes.write_bytes(bytes(range(256)) * 4)
    return [text_file, file_of_all_bytes]


def make_byte_windows(files: list[Path], planted: dict[int, bytes] | None = None, seed: int = 1) -> Windows:
    """Return windows in which every byte is a token. `planted` maps the number of a window to its canary."""
    return Windows(
        files,
        encode=list,
        bytes_per_token=1,
        count=WINDOW_COUNT,
        length=WINDOW_TOKENS,
        seed=seed,
        planted=planted or {},
    )


def encode_words(text: bytes) -> list[int]:
    """Return one token for each word, whose id depends on the word's length."""
    return [FIRST_WORD_ID + len(word) for word in text.split()]


def make_word_windows(file: Path, count: int, planted: dict[int, bytes]) -> Windows:
    return Windows([file], encode_words, bytes_per_token=8, count=count, length=WINDOW_TOKENS, seed=1, planted=planted)


def read_window(windows: Windows, number: int) -> bytes:
    return bytes(windows[number]["input_ids"].tolist())


def read_all_windows(windows: Windows) -> list[bytes]:
    return [read_window(windows, number) for number in range(len(windows))]


def test_windows_are_pieces_of_the_text_and_their_own_labels(two_files: list[Path]) -> None:
    whole_text = b"".join(file.read_bytes() for file in two_files)

    windows = make_byte_windows(two_files)

    assert len(windows) == WINDOW_COUNT
    for number in range(WINDOW_COUNT):
        assert windows[number]["input_ids"].shape == (WINDOW_TOKENS,)
        assert read_window(windows, number) in whole_text
    assert np.array_equal(windows[0]["labels"], windows[0]["input_ids"])


def test_a_window_depends_on_its_number_and_the_seed_alone(two_files: list[Path]) -> None:
    expected = read_all_windows(make_byte_windows(two_files, seed=1))

    same_seed = make_byte_windows(two_files, seed=1)
    other_seed = make_byte_windows(two_files, seed=2)

    for number in reversed(range(WINDOW_COUNT)):  # The order of reading does not matter.
        assert read_window(same_seed, number) == expected[number]
    assert read_all_windows(other_seed) != expected


def test_files_are_sampled_in_proportion_to_their_size(text_file: Path, tmp_path: Path) -> None:
    tiny_file = tmp_path / "note.txt"
    tiny_file.write_bytes(b"\0" * 10)
    empty_file = tmp_path / "none.txt"
    empty_file.touch()

    windows = read_all_windows(make_byte_windows([text_file, tiny_file, empty_file]))

    # About one window in 38 overlaps 10 given bytes out of 2,810.
    from_tiny_file = [window for window in windows if b"\0" in window]
    assert len(from_tiny_file) <= 4


def test_truncated_text_file_is_reported(text_file: Path) -> None:
    windows = make_byte_windows([text_file])
    text_file.write_bytes(b"cut")

    with pytest.raises(DataError, match=r"a\.txt was cut short"):
        read_window(windows, 0)


def test_each_canary_appears_in_the_requested_number_of_windows(two_files: list[Path]) -> None:
    canaries = new_canaries(3)
    planted = place_canaries(canaries, insertions=2, count=WINDOW_COUNT, seed=5)

    windows = read_all_windows(make_byte_windows(two_files, planted))

    for canary in canaries:
        assert sum(canary.text.encode() in window for window in windows) == 2


def test_tokens_that_are_not_bytes_fill_a_window_as_well(text_file: Path) -> None:
    windows = make_word_windows(text_file, count=4, planted={3: b"one two-three"})

    for number in range(4):
        token_ids = windows[number]["input_ids"]
        assert token_ids.shape == (WINDOW_TOKENS,)
        assert token_ids.min() >= FIRST_WORD_ID
    (canary_token,) = encode_words(b"two-three")
    assert canary_token in windows[3]["input_ids"]


def test_text_shorter_than_a_window_is_refused(text_file: Path) -> None:
    text_file.write_bytes(b"short")

    with pytest.raises(DataError, match="5 bytes; a training sequence needs 64"):
        make_byte_windows([text_file])


def test_an_empty_list_of_files_is_refused() -> None:
    with pytest.raises(DataError, match="no text files"):
        make_byte_windows([])


def test_text_without_tokens_is_refused(text_file: Path) -> None:
    text_file.write_bytes(b" " * 1000)
    windows = make_word_windows(text_file, count=1, planted={})

    with pytest.raises(DataError, match="hardly any text"):
        windows[0]
