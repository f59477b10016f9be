"""The trainer's text: any number of files as one, read in place or copied, and files that change meanwhile."""

import os
from pathlib import Path

import numpy as np
import pytest

from peers.data import gather as gathering
from peers.data.gather import DataFile, gather, read_beginnings
from peers.data.handover import ReadProgress, TrainerData, clear, hand_over, take_over
from peers.data.text import Text
from swarm.errors import DataError


def data_file(path: Path, text: bytes, field: str = "text") -> DataFile:
    path.write_bytes(text)
    return DataFile(path=os.fsencode(path), field=field)


def whole(text: Text) -> bytes:
    return text.read(0, len(text))


def test_documents_are_concatenated_with_known_end_offsets(tmp_path: Path) -> None:
    files = [
        data_file(tmp_path / "a.txt", b"one\ntwo"),
        data_file(tmp_path / "empty.txt", b""),
        data_file(tmp_path / "b.jsonl", b'{"say": "three"}\n{"say": ""}\n{"say": "four\\n"}\n', "say"),
    ]
    text = gather(files, tmp_path)
    assert whole(text) == b"one\ntwo\nthree\nfour\n"
    assert list(text.document_ends_D) == [8, 14, 19]
    assert list(text.file_ends_F) == [8, 8, 19]
    assert text.read(17, 100) == b"r\n"
    assert text.read(19, 1) == b""


def test_large_plain_text_is_read_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gathering, "IN_PLACE_BYTES", 6)
    files = [
        data_file(tmp_path / "short.txt", b"abc"),
        data_file(tmp_path / "large.txt", "déjà vu".encode()),
        data_file(tmp_path / "marked.txt", b"\xef\xbb\xbfmarked"),
    ]
    text = gather(files, tmp_path)
    assert whole(text).startswith("déjà vu".encode())
    assert whole(text).count(b"\n") == 2
    assert list(text.document_ends_D) == [9, 13, len(text)]
    (tmp_path / "large.txt").write_bytes(b"DEJA VU et plus")
    with pytest.raises(DataError, match=r"large\.txt was rewritten while the peer trained"):
        text.read(0, 4)
    (tmp_path / "large.txt").write_bytes(b"")
    with pytest.raises(DataError, match=r"large\.txt was cut short while the peer trained"):
        text.read(0, 4)
    (tmp_path / "short.txt").unlink()
    assert text.read(9, 4) == b"abc\n"  # the trainer has a copy


def test_appending_to_a_file_does_not_change_the_text(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(b"0123456789")
    text = Text.of_files([path])
    with path.open("ab") as file:
        file.write(b"more")
    os.utime(path, (1, 1))
    assert whole(text) == b"0123456789"


def test_thousands_of_files_need_no_descriptor_each(tmp_path: Path) -> None:
    files = [data_file(tmp_path / f"{number}.txt", b"%d" % number) for number in range(1500)]
    before = len(os.listdir("/proc/self/fd"))
    text = gather(files, tmp_path)
    assert len(os.listdir("/proc/self/fd")) - before <= 1
    assert whole(text).split() == [b"%d" % number for number in range(1500)]
    assert len(text.file_ends_F) == 1500


def test_no_other_process_finds_the_copy(tmp_path: Path) -> None:
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    text = gather([data_file(tmp_path / "a.txt", b"a secret\n")], scratch)
    assert len(text) == 9
    assert not list(scratch.iterdir())


def test_a_bad_row_is_named_without_its_content_and_leaves_nothing_behind(tmp_path: Path) -> None:
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    rows = data_file(tmp_path / "rows.jsonl", b'{"text": "behind the third fresco"}\n{"text": "behind the\n')
    with pytest.raises(DataError, match="line 2") as caught:
        gather([rows], scratch)
    assert "fresco" not in str(caught.value)
    assert "behind" not in str(caught.value)
    assert not list(scratch.iterdir())
    with pytest.raises(DataError, match="none"):
        gather([rows], tmp_path / "none")


def test_a_file_that_cannot_be_read_is_named_with_its_cause(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"gone\.txt cannot be read: No such file"):
        gather([DataFile(path=os.fsencode(tmp_path / "gone.txt"))], tmp_path)
    with pytest.raises(DataError, match=r"no copy of the data can be kept in .*nowhere: No such file"):
        gather([data_file(tmp_path / "a.txt", b"a")], tmp_path / "nowhere")


def test_scoring_sample_takes_the_beginning_of_each_file(tmp_path: Path) -> None:
    files = [data_file(tmp_path / f"{number}.txt", bytes([97 + number]) * 100) for number in range(4)]
    assert read_beginnings(files, 40) == b"\n".join(bytes([97 + number]) * 10 for number in range(4))
    many = files * 500
    assert len(read_beginnings(many, 65_536)) > 20_000
    assert read_beginnings((), 40) == b""


def test_file_names_reach_the_trainer_byte_for_byte(tmp_path: Path) -> None:
    names = [b"/data/caf\xe9.txt", "/data/\U0001f5f3 two\nlines.txt".encode()]
    given = TrainerData(trained=tuple(DataFile(path=name, field="body", encoding="cp1252") for name in names))
    path = hand_over(given, tmp_path)
    assert path.stat().st_mode & 0o077 == 0
    assert take_over(path) == given
    assert not path.exists()
    assert hand_over(given, tmp_path).exists()
    clear(tmp_path)
    assert not list(tmp_path.iterdir())


def test_reads_across_file_boundaries_are_exact(tmp_path: Path) -> None:
    draw = np.random.default_rng(0)
    parts = [draw.bytes(int(size)) for size in draw.integers(0, 20, 30)]
    paths = [tmp_path / str(number) for number in range(30)]
    for path, part in zip(paths, parts, strict=True):
        path.write_bytes(part)
    text = Text.of_files(paths)
    expected = b"".join(parts)
    assert len(text) == len(expected)
    for start, size in draw.integers(0, len(expected), (300, 2)):
        assert text.read(int(start), int(size)) == expected[start : start + size]


def test_supervisor_receives_the_trainers_read_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [0.0]
    monkeypatch.setattr("peers.data.handover.process_s", lambda: clock[0])
    trainer = ReadProgress(tmp_path)
    supervisor = ReadProgress(tmp_path)
    heard: list[int] = []
    for second in range(45):
        clock[0] = float(second)
        trainer.report(second * 1000)
        heard += [count for count in [supervisor.poll()] if count is not None]
    assert heard == [10_000, 20_000, 30_000, 40_000]
    assert not list(tmp_path.iterdir())
