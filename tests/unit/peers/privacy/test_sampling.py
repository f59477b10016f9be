"""Examples, Poisson sampling and noise for differential privacy, with a deterministic source of randomness."""

import os
from pathlib import Path

import numpy as np
import pytest

from peers.data.gather import DataFile, gather
from peers.privacy.examples import PoissonSampler, find_examples, round_down_count, sample_rate
from peers.privacy.keystream import KEY_BYTES, NONCE_BYTES, Keystream
from swarm.errors import DataError
from tests.unit.peers.privacy.fixed_entropy import fixed_entropy

L = 7


def test_sequences_hold_every_byte_exactly_once(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(bytes(range(8 * 5 + 3)))
    (tmp_path / "b.txt").write_bytes(b"x")  # one byte predicts nothing
    (tmp_path / "c.txt").write_bytes(b"xy")
    records = find_examples([tmp_path / name for name in ("a.txt", "b.txt", "c.txt")], "sequence", L)
    assert list(records.length_R) == [8, 8, 8, 8, 8, 3, 2]
    assert list(records.start_R) == [0, 8, 16, 24, 32, 40, 44]
    covered = [
        int(start) + offset
        for start, length in zip(records.start_R[:6], records.length_R[:6], strict=True)
        for offset in range(length)
    ]
    assert covered == list(range(43))


def test_documents_are_files_and_the_texts_of_rows_and_give_one_piece_each(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(bytes(range(1, 101)))
    (tmp_path / "b.jsonl").write_text('{"body": "one", "from": "me@example.org"}\n\n{"body": ""}\n{"body": "two more"}')
    files = [DataFile(path=os.fsencode(tmp_path / name), field="body") for name in ("a.txt", "b.jsonl")]
    records = find_examples(gather(files, tmp_path), "document", L)
    assert list(records.length_R) == [101, 4, 9]
    batch = PoissonSampler(records, 1.0, Keystream(fixed_entropy("documents"))).draw()
    assert list(map(len, batch)) == [L + 1, 4, L + 1]
    assert np.array_equal(batch[0] - batch[0][0], np.arange(L + 1))
    assert list(batch[1]) == [*b"one\n"]


def test_document_windows_can_start_at_any_offset(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(bytes(range(L + 4)))
    records = find_examples([tmp_path / "a.txt"], "document", L)
    sampler = PoissonSampler(records, 1.0, Keystream(fixed_entropy("windows")))
    assert {int(sampler.draw()[0][0]) for _ in range(60)} == {0, 1, 2, 3}


def test_empty_file_has_no_example_and_a_missing_one_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.txt").touch()
    assert not len(find_examples([tmp_path / "a.txt"], "sequence", L))
    with pytest.raises(DataError, match="read"):
        find_examples([tmp_path / "none.txt"], "sequence", L)


def test_every_example_is_drawn_independently_at_the_sample_rate(tmp_path: Path) -> None:
    records = 40
    steps = 6000
    rate = 0.05
    (tmp_path / "a.txt").write_bytes(b"".join(bytes([n]) * (L + 1) for n in range(records)))
    found = find_examples([tmp_path / "a.txt"], "sequence", L)
    sampler = PoissonSampler(found, rate, Keystream(fixed_entropy("poisson")))
    drawn = np.zeros((steps, records))
    for step in range(steps):
        drawn[step, [row_T[0] for row_T in sampler.draw()]] += 1
    assert drawn.max() == 1  # never twice in a step
    of_each = drawn.mean(axis=0)
    deviation = np.sqrt(rate * (1 - rate) / steps)
    assert abs(of_each - rate).max() < 4.5 * deviation
    sizes = drawn.sum(axis=1)
    assert (sizes == 0).mean() == pytest.approx((1 - rate) ** records, abs=0.02)  # a fixed batch is never empty
    assert sizes.var() == pytest.approx(records * rate * (1 - rate), rel=0.1)
    pairs = np.corrcoef(drawn.T) - np.eye(records)
    assert abs(pairs).max() < 5 / np.sqrt(steps)


def test_the_rate_hides_the_exact_count() -> None:
    assert [round_down_count(count) for count in (1, 2, 3, 5, 7, 8, 11, 1000, 1025)] == [1, 2, 3, 4, 6, 8, 8, 768, 1024]
    assert sample_rate(1000, 4) == sample_rate(800, 4) == 4 / 768
    assert sample_rate(3, 4) == 1.0
    assert all(round_down_count(count) <= count < 1.5 * round_down_count(count) + 1 for count in range(1, 5000))


def test_noise_is_gaussian_of_the_asked_deviation() -> None:
    # odd: pairs are cut
    count = 400_001
    deviation = 3.5
    noise = Keystream(fixed_entropy("noise")).add_noise(np.full(count, 10, np.float32), deviation) - 10
    scaled = noise.astype(np.float64) / deviation
    assert scaled.mean() == pytest.approx(0, abs=4 / np.sqrt(count))
    assert scaled.var() == pytest.approx(1, abs=4 * np.sqrt(2 / count))
    assert (scaled**4).mean() == pytest.approx(3, abs=4 * np.sqrt(96 / count))
    assert (abs(scaled) > 1.96).mean() == pytest.approx(0.05, abs=0.002)
    halves = np.corrcoef(scaled[: count // 2], scaled[count // 2 : count - 1])[0, 1]
    assert abs(halves) < 4 / np.sqrt(count / 2)
    assert abs(np.corrcoef(scaled[:-1], scaled[1:])[0, 1]) < 4 / np.sqrt(count)


def test_noisy_values_are_rounded_to_a_fixed_grid() -> None:
    noisy = Keystream(fixed_entropy("grid")).add_noise(np.linspace(0, 1, 1000, dtype=np.float32), 1.0)
    assert np.array_equal(noisy * 2.0**20, np.rint(noisy * 2.0**20))


def test_keys_come_from_the_operating_system_and_are_never_used_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []

    def entropy(count: int) -> bytes:
        asked.append(count)
        return os.urandom(count)

    assert Keystream.__init__.__defaults__ == (os.urandom,)
    monkeypatch.setattr("peers.privacy.keystream.REKEY_BYTES", 8 * 65_536)
    words = Keystream(entropy).words(3 * 65_536)
    assert asked == [KEY_BYTES, NONCE_BYTES] * 3
    assert len(np.unique(words)) == len(words)
    assert not np.array_equal(Keystream().words(4), Keystream().words(4))


def test_keystream_does_not_repeat_and_matches_rfc_8439() -> None:
    highest = Keystream(lambda count: b"\xff" * count).words(3 * 65_536)
    assert len(np.unique(highest)) == len(highest)
    first = Keystream(bytes).words(2).tobytes()
    assert first.hex() == "76b8e0ada0f13d90405d6ae55386bd28", "block 0 of RFC 8439, A.1"
