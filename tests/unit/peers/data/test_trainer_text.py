"""The trainer reads any number of data files as one long text, and notices files that change meanwhile.

`gather` reads large plain files in place, and copies all others into one nameless file in a scratch folder. The
supervisor hands the list of files to the trainer through that folder too.
"""

import os
from pathlib import Path

import numpy as np
import pytest

from peers.data import gather as gather_module
from peers.data.gather import DataFile, gather, read_beginnings
from peers.data.handover import ReadProgress, TrainerData, clear, hand_over, take_over
from peers.data.text import Text
from swarm.errors import DataError

GROUP_AND_OTHER_PERMISSIONS = 0o077


def write_data_file(path: Path, content: bytes, field: str = "text") -> DataFile:
    path.write_bytes(content)
    return DataFile(path=os.fsencode(path), field=field)


def read_all(text: Text) -> bytes:
    return text.read(0, len(text))


@pytest.fixture
def scratch(tmp_path: Path) -> Path:
    folder = tmp_path / "scratch"
    folder.mkdir()
    return folder


def test_documents_are_concatenated_with_known_end_offsets(tmp_path: Path, scratch: Path) -> None:
    files = [
        write_data_file(tmp_path / "a.txt", b"one\ntwo"),
        write_data_file(tmp_path / "empty.txt", b""),
        write_data_file(tmp_path / "b.jsonl", b'{"say": "three"}\n{"say": ""}\n{"say": "four\\n"}\n', field="say"),
    ]

    text = gather(files, scratch)

    assert read_all(text) == b"one\ntwo\nthree\nfour\n"
    assert list(text.document_ends_D) == [8, 14, 19]  # behind "two\n", "three\n" and "four\n"
    assert list(text.file_ends_F) == [8, 8, 19]
    assert text.read(len(text) - 2, 100) == b"r\n"
    assert text.read(len(text), 1) == b""


@pytest.fixture
def partly_copied_text(tmp_path: Path, scratch: Path, monkeypatch: pytest.MonkeyPatch) -> Text:
    """A text of three files, of which only large.txt (9 bytes) is read in place."""
    monkeypatch.setattr(gather_module, "IN_PLACE_BYTES", 6)
    files = [
        write_data_file(tmp_path / "short.txt", b"abc"),
        write_data_file(tmp_path / "large.txt", "déjà vu".encode()),
        write_data_file(tmp_path / "with-byte-order-mark.txt", b"\xef\xbb\xbfmarked"),
    ]
    return gather(files, scratch)


def test_large_plain_text_is_read_in_place_and_comes_first(partly_copied_text: Text) -> None:
    content = read_all(partly_copied_text)

    assert content.startswith("déjà vu".encode())
    assert content.count(b"\n") == 2  # only the copies gain a line end
    assert list(partly_copied_text.document_ends_D) == [9, 9 + len("abc\n"), len(content)]


@pytest.mark.parametrize(("new_content", "cause"), [(b"DEJA VU et plus", "rewritten"), (b"", "cut short")])
def test_change_to_a_file_that_is_read_in_place_is_reported(
    partly_copied_text: Text, tmp_path: Path, new_content: bytes, cause: str
) -> None:
    read_all(partly_copied_text)

    (tmp_path / "large.txt").write_bytes(new_content)

    with pytest.raises(DataError, match=rf"large\.txt was {cause} while the peer trained"):
        partly_copied_text.read(0, 4)


def test_a_copied_file_may_be_deleted(partly_copied_text: Text, tmp_path: Path) -> None:
    (tmp_path / "short.txt").unlink()

    assert partly_copied_text.read(9, 4) == b"abc\n"


def test_appending_to_a_file_does_not_change_the_text(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(b"0123456789")
    text = Text.of_files([path])

    with path.open("ab") as file:
        file.write(b"more")
    os.utime(path, (1, 1))  # the time must differ, however coarse the file system's clock is

    assert read_all(text) == b"0123456789"


def test_thousands_of_files_need_no_descriptor_each(tmp_path: Path, scratch: Path) -> None:
    contents = [str(number).encode() for number in range(1500)]
    files = [write_data_file(tmp_path / f"{number}.txt", content) for number, content in enumerate(contents)]
    descriptors_before = len(os.listdir("/proc/self/fd"))

    text = gather(files, scratch)

    assert len(os.listdir("/proc/self/fd")) <= descriptors_before + 1
    assert read_all(text).split() == contents
    assert len(text.file_ends_F) == len(files)


def test_no_other_process_finds_the_copy(tmp_path: Path, scratch: Path) -> None:
    text = gather([write_data_file(tmp_path / "a.txt", b"a secret\n")], scratch)

    assert len(text) == len("a secret\n")
    assert not list(scratch.iterdir())


def test_a_bad_row_is_named_without_its_content_and_leaves_nothing_behind(tmp_path: Path, scratch: Path) -> None:
    rows = write_data_file(tmp_path / "rows.jsonl", b'{"text": "behind the third fresco"}\n{"text": "behind the\n')

    with pytest.raises(DataError, match="line 2") as refusal:
        gather([rows], scratch)

    assert "fresco" not in str(refusal.value)
    assert "behind" not in str(refusal.value)
    assert not list(scratch.iterdir())


def test_a_file_that_cannot_be_read_is_named_with_its_cause(tmp_path: Path, scratch: Path) -> None:
    with pytest.raises(DataError, match=r"gone\.txt cannot be read: No such file"):
        gather([DataFile(path=os.fsencode(tmp_path / "gone.txt"))], scratch)


@pytest.mark.parametrize("name", ["a.txt", "rows.jsonl"])
def test_a_missing_scratch_folder_is_named(tmp_path: Path, name: str) -> None:
    file = write_data_file(tmp_path / name, b"a")

    with pytest.raises(DataError, match=r"no copy of the data can be kept in .*nowhere: No such file"):
        gather([file], tmp_path / "nowhere")


def test_evaluation_sample_takes_the_beginning_of_each_file(tmp_path: Path) -> None:
    letters = [b"a", b"b", b"c", b"d"]
    files = [write_data_file(tmp_path / f"{number}.txt", letter * 100) for number, letter in enumerate(letters)]

    assert read_beginnings(files, limit_bytes=40) == b"\n".join(letter * 10 for letter in letters)
    assert len(read_beginnings(files * 500, limit_bytes=65_536)) > 20_000
    assert read_beginnings((), limit_bytes=40) == b""


def test_file_names_reach_the_trainer_privately_and_byte_for_byte(scratch: Path) -> None:
    names = [b"/data/caf\xe9.txt", "/data/\U0001f5f3 two\nlines.txt".encode()]
    data = TrainerData(trained=tuple(DataFile(path=name, field="body", encoding="cp1252") for name in names))

    path = hand_over(data, scratch)

    assert path.stat().st_mode & GROUP_AND_OTHER_PERMISSIONS == 0
    assert take_over(path) == data
    assert not path.exists()


def test_a_list_of_files_that_no_trainer_took_is_cleared(scratch: Path) -> None:
    path = hand_over(TrainerData(trained=(DataFile(path=b"/data/a.txt"),)), scratch)
    assert path.exists()

    clear(scratch)

    assert not list(scratch.iterdir())


def test_reads_across_file_boundaries_are_exact(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    contents = [rng.bytes(int(size)) for size in rng.integers(0, 20, size=30)]
    paths = [tmp_path / str(number) for number in range(len(contents))]
    for path, content in zip(paths, contents, strict=True):
        path.write_bytes(content)
    expected = b"".join(contents)

    text = Text.of_files(paths)

    assert len(text) == len(expected)
    for start, size in rng.integers(0, len(expected), size=(300, 2)):
        assert text.read(int(start), int(size)) == expected[start : start + size]


def test_supervisor_hears_the_trainers_read_progress_every_ten_seconds(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0.0
    monkeypatch.setattr("peers.data.handover.process_s", lambda: now_s)
    trainer_end = ReadProgress(scratch)
    supervisor_end = ReadProgress(scratch)
    received: list[int] = []

    for second in range(45):
        now_s = float(second)
        trainer_end.report(second * 1000)
        read_bytes = supervisor_end.poll()
        if read_bytes is not None:
            received.append(read_bytes)

    assert received == [10_000, 20_000, 30_000, 40_000]
    assert not list(scratch.iterdir())
