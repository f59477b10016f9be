"""What `swarm.platform.files` promises on every system."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from swarm.platform import files


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "Łódź 日本"


@pytest.fixture
def descriptor(path: Path) -> Iterator[int]:
    opened = files.open_descriptor(path, os.O_RDWR | os.O_CREAT)
    yield opened
    os.close(opened)


def test_line_ends_and_a_final_ctrl_z_are_not_translated(path: Path) -> None:
    path.write_bytes(b"a\r\n\x1a")
    descriptor = files.open_descriptor(path, os.O_RDWR | os.O_APPEND)
    os.write(descriptor, b"\n")
    os.close(descriptor)

    assert path.read_bytes() == b"a\r\n\x1a\n"


def test_a_path_may_be_bytes(path: Path) -> None:
    os.close(files.open_descriptor(os.fsencode(path), os.O_WRONLY | os.O_CREAT))

    assert path.exists()


def test_opening_raises_the_usual_errors(path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        files.open_descriptor(path, os.O_RDONLY)
    path.touch()
    with pytest.raises(FileExistsError):
        files.open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    with pytest.raises(IsADirectoryError):
        files.open_descriptor(path.parent, os.O_WRONLY)


@pytest.mark.parametrize(
    ("flags", "content"), [(os.O_CREAT, b"old"), (os.O_CREAT | os.O_TRUNC, b""), (os.O_TRUNC, b"")]
)
def test_opening_truncates_only_on_request(path: Path, flags: int, content: bytes) -> None:
    path.write_bytes(b"old")
    os.close(files.open_descriptor(path, os.O_WRONLY | files.NO_FOLLOW | flags))

    assert path.read_bytes() == content


@pytest.mark.parametrize("offset", [1, 2**31 + 1, 2**32 + 1])
def test_reads_at_an_offset_stop_at_the_end(descriptor: int, offset: int) -> None:
    files.write_all(descriptor, memoryview(b"abc"), offset)

    assert os.fstat(descriptor).st_size == offset + 3
    assert files.read_at(descriptor, 10, offset - 1) == b"\0abc"
    assert files.read_at(descriptor, 10, offset + 3) == b""
    assert files.read_at(descriptor, 0, offset) == b""
    files.resize_file(descriptor, 0)


def test_threads_share_a_descriptor(descriptor: int) -> None:
    written = np.arange(2**16, dtype=np.float32).reshape(256, -1)
    read = np.empty_like(written)

    def copy_row(row: int) -> None:
        offset = row * written[row].nbytes
        files.write_all(descriptor, written[row].data, offset)
        files.read_into_at(descriptor, read[row].data, offset)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(copy_row, range(len(written))))

    assert np.array_equal(read, written)


def test_resizing_cuts_or_adds_zeros(descriptor: int) -> None:
    os.write(descriptor, b"abc")
    files.resize_file(descriptor, 1)
    files.resize_file(descriptor, 3)

    assert files.read_at(descriptor, 10, 0) == b"a\0\0"


def test_reserving_space_keeps_the_content(path: Path, descriptor: int) -> None:
    content = os.urandom(2**16)
    os.write(descriptor, content)
    files.reserve_space(descriptor, 10)
    files.sync_path(path)

    assert files.read_at(descriptor, 2**17, 0) == content
    assert files.allocated_bytes(path) >= len(content)


def test_a_renamed_file_replaces_another(path: Path) -> None:
    new = path.with_name("new")
    new.write_bytes(b"new")
    path.write_bytes(b"old")
    files.rename_path(new, path)
    files.sync_path(path.parent)

    assert path.read_bytes() == b"new"
    assert not new.exists()


def test_a_renamed_folder_replaces_only_an_empty_one(path: Path) -> None:
    new = path.with_name("new")
    (new / "ours").mkdir(parents=True)
    (path / "theirs").mkdir(parents=True)
    with pytest.raises(OSError, match=r"not empty|exists"):
        files.rename_path(new, path)

    files.remove_tree(path / "theirs")
    files.rename_path(new, path)

    assert os.listdir(path) == ["ours"]


def test_an_open_file_stays_readable_after_its_renaming_and_removal(path: Path) -> None:
    path.write_bytes(b"content")
    with files.open_removable(path) as file:
        files.rename_path(path, path.with_name("older"))
        files.remove_file(path.with_name("older"))

        assert file.read() == b"content"
    assert os.listdir(path.parent) == []


def test_removing_a_missing_path_fails_unless_that_is_allowed(path: Path) -> None:
    files.remove_file(path, missing_ok=True)
    files.remove_tree(path, ignore_errors=True)
    for remove in (files.remove_file, files.remove_tree):
        with pytest.raises(FileNotFoundError):
            remove(path)


def test_a_nameless_file_leaves_nothing_behind(tmp_path: Path) -> None:
    os.close(files.nameless_file(tmp_path))

    assert os.listdir(tmp_path) == []


def test_a_private_mode_keeps_others_out(path: Path) -> None:
    descriptor = files.open_descriptor(path, os.O_WRONLY | os.O_CREAT, 0o600)
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)

    assert files.is_owner_only(path)


def test_only_a_folder_is_an_own_folder(path: Path) -> None:
    path.touch()

    assert files.is_own_folder(path.parent)
    assert not files.is_own_folder(path)
