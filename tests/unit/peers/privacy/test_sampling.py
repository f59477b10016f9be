"""The randomness that differential privacy relies on: drawing examples, and Gaussian noise.

Text is first cut into *examples*, which are sequences or whole documents. *Poisson sampling* puts each into a step's
batch independently, at the sample rate. All random numbers come from a `Keystream`, which is ChaCha20 with keys from
the operating system. Most tests give it fixed keys. The tokens here are bytes.
"""

import os
from pathlib import Path

import numpy as np
import pytest

from peers.data.gather import DataFile, gather
from peers.privacy.examples import PoissonSampler, find_examples, round_down_count, sample_rate
from peers.privacy.keystream import KEY_BYTES, NONCE_BYTES, Keystream
from swarm.errors import DataError
from tests.unit.peers.privacy.fixed_entropy import fixed_entropy

SEQUENCE_LENGTH = 7
EXAMPLE_BYTES = SEQUENCE_LENGTH + 1
"""The most bytes in a drawn example: the inputs, and one more as the last target."""


def test_sequences_hold_every_byte_exactly_once(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(bytes(range(5 * EXAMPLE_BYTES + 3)))
    (tmp_path / "b.txt").write_bytes(b"x")
    (tmp_path / "c.txt").write_bytes(b"xy")

    examples = find_examples([tmp_path / name for name in ("a.txt", "b.txt", "c.txt")], "sequence", SEQUENCE_LENGTH)

    # Six sequences cover the bytes 0 to 42 of the first file. The single byte 43 predicts nothing, and is left out.
    assert list(examples.start_R) == [0, 8, 16, 24, 32, 40, 44]
    assert list(examples.length_R) == [8, 8, 8, 8, 8, 3, 2]


def test_documents_are_files_and_the_texts_of_rows_and_give_one_piece_each(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(bytes(range(1, 101)))
    (tmp_path / "b.jsonl").write_text('{"body": "one", "from": "me@example.org"}\n\n{"body": ""}\n{"body": "two more"}')
    files = [DataFile(path=os.fsencode(tmp_path / name), field="body") for name in ("a.txt", "b.jsonl")]

    examples = find_examples(gather(files, tmp_path), "document", SEQUENCE_LENGTH)

    # Each document ends with a newline, and empty rows are left out.
    assert list(examples.length_R) == [100 + 1, len("one\n"), len("two more\n")]

    # A document that is longer than a sequence gives one stretch of consecutive bytes.
    from_file, short_row, long_row = PoissonSampler(examples, 1.0, Keystream(fixed_entropy("documents"))).draw()
    assert np.array_equal(from_file - from_file[0], np.arange(EXAMPLE_BYTES))
    assert list(short_row) == list(b"one\n")
    assert len(long_row) == EXAMPLE_BYTES


def test_document_windows_can_start_at_any_offset(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(bytes(range(EXAMPLE_BYTES + 3)))
    examples = find_examples([tmp_path / "a.txt"], "document", SEQUENCE_LENGTH)
    sampler = PoissonSampler(examples, rate=1.0, stream=Keystream(fixed_entropy("windows")))

    first_bytes: set[int] = set()
    for _ in range(60):
        (window,) = sampler.draw()
        first_bytes.add(int(window[0]))

    assert first_bytes == {0, 1, 2, 3}


def test_empty_file_has_no_example(tmp_path: Path) -> None:
    (tmp_path / "a.txt").touch()

    assert len(find_examples([tmp_path / "a.txt"], "sequence", SEQUENCE_LENGTH)) == 0


def test_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="read"):
        find_examples([tmp_path / "none.txt"], "sequence", SEQUENCE_LENGTH)


def test_every_example_is_drawn_independently_at_the_sample_rate(tmp_path: Path) -> None:
    example_count = 40
    steps = 6000
    rate = 0.05
    # Each example repeats its own index, so that a drawn one shows which it is.
    (tmp_path / "a.txt").write_bytes(b"".join(bytes([index]) * EXAMPLE_BYTES for index in range(example_count)))
    examples = find_examples([tmp_path / "a.txt"], "sequence", SEQUENCE_LENGTH)
    sampler = PoissonSampler(examples, rate, Keystream(fixed_entropy("poisson")))

    draws = np.zeros((steps, example_count))
    for step in range(steps):
        for tokens in sampler.draw():
            draws[step, tokens[0]] += 1

    assert draws.max() == 1, "no example is twice in a batch"

    # Each example's frequency is within 4.5 standard errors of the rate.
    standard_error = np.sqrt(rate * (1 - rate) / steps)
    assert abs(draws.mean(axis=0) - rate).max() < 4.5 * standard_error

    # The batch size is binomial, so unlike a fixed batch, it is sometimes zero.
    batch_sizes = draws.sum(axis=1)
    assert (batch_sizes == 0).mean() == pytest.approx((1 - rate) ** example_count, abs=0.02)
    assert batch_sizes.var() == pytest.approx(example_count * rate * (1 - rate), rel=0.1)

    # No two examples are correlated by more than five standard errors.
    correlations = np.corrcoef(draws.T) - np.eye(example_count)
    assert abs(correlations).max() < 5 / np.sqrt(steps)


def test_count_is_rounded_down_to_a_power_of_two_or_one_and_a_half_times_that() -> None:
    rounded_counts = {1: 1, 2: 2, 3: 3, 5: 4, 7: 6, 8: 8, 11: 8, 1000: 768, 1025: 1024}
    assert {count: round_down_count(count) for count in rounded_counts} == rounded_counts

    for count in range(1, 5000):
        assert round_down_count(count) <= count < 1.5 * round_down_count(count) + 1


def test_the_rate_hides_the_exact_count() -> None:
    batch_size = 4

    assert sample_rate(1000, batch_size) == batch_size / 768
    assert sample_rate(800, batch_size) == batch_size / 768
    assert sample_rate(3, batch_size) == 1.0


def test_noise_is_gaussian_of_the_asked_deviation() -> None:
    count = 400_001  # Gaussians are drawn in pairs, and an odd count splits the last one
    deviation = 3.5
    signal = np.full(count, 10, np.float32)

    noise = Keystream(fixed_entropy("noise")).add_noise(signal, deviation) - signal

    # Mean, variance and fourth moment are those of a standard Gaussian, within four standard errors.
    standardised = noise.astype(np.float64) / deviation
    assert standardised.mean() == pytest.approx(0, abs=4 / np.sqrt(count))
    assert standardised.var() == pytest.approx(1, abs=4 * np.sqrt(2 / count))
    assert (standardised**4).mean() == pytest.approx(3, abs=4 * np.sqrt(96 / count))
    assert (abs(standardised) > 1.96).mean() == pytest.approx(0.05, abs=0.002)

    # Neither the two halves nor neighbours are correlated.
    half = count // 2
    assert abs(np.corrcoef(standardised[:half], standardised[half : 2 * half])[0, 1]) < 4 / np.sqrt(count / 2)
    assert abs(np.corrcoef(standardised[:-1], standardised[1:])[0, 1]) < 4 / np.sqrt(count)


def test_noisy_values_are_rounded_to_a_fixed_grid() -> None:
    """Otherwise the lowest bits of a noisy float could reveal the value beneath the noise."""
    noisy = Keystream(fixed_entropy("grid")).add_noise(np.linspace(0, 1, 1000, dtype=np.float32), 1.0)

    grid_steps = noisy * 2.0**20
    assert np.array_equal(grid_steps, np.rint(grid_steps))


def test_keys_come_from_the_operating_system() -> None:
    assert Keystream.__init__.__defaults__ == (os.urandom,)
    assert not np.array_equal(Keystream().words(4), Keystream().words(4))


def test_keys_are_renewed_and_never_used_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    words_per_key = 65_536
    monkeypatch.setattr("peers.privacy.keystream.REKEY_BYTES", 8 * words_per_key)  # a word has 64 bits
    requested_bytes: list[int] = []

    def entropy(count: int) -> bytes:
        requested_bytes.append(count)
        return os.urandom(count)

    words = Keystream(entropy).words(3 * words_per_key)

    assert requested_bytes == [KEY_BYTES, NONCE_BYTES] * 3
    assert len(np.unique(words)) == len(words)


def test_keystream_does_not_repeat_even_with_the_highest_key_and_nonce() -> None:
    words = Keystream(lambda count: b"\xff" * count).words(3 * 65_536)

    assert len(np.unique(words)) == len(words)


def test_keystream_matches_rfc_8439() -> None:
    """This is the first test vector of its appendix A.1, whose key and nonce are zeros."""
    words = Keystream(lambda count: b"\0" * count).words(2)

    assert words.tobytes().hex() == "76b8e0ada0f13d90405d6ae55386bd28"
