"""Tests of `StagedFile`, which writes large files with direct I/O and small ones through the page cache."""

import errno
import os
from pathlib import Path

import numpy as np
import pytest

from swarm.platform.files import write_all
from swarm.storage import staged_file
from swarm.storage.disk import replace_file
from swarm.storage.staged_file import BUFFER_BYTES, StagedFile

DATA = np.random.default_rng(0).bytes(2 * BUFFER_BYTES + 777)


@pytest.mark.parametrize(
    "size_bytes",
    [0, 1, BUFFER_BYTES - 1, BUFFER_BYTES, BUFFER_BYTES + 1, 3 * BUFFER_BYTES // 2, 2 * BUFFER_BYTES - 1, len(DATA)],
)
def test_a_file_is_the_concatenation_of_unaligned_parts(tmp_path: Path, size_bytes: int) -> None:
    data = memoryview(DATA)[:size_bytes]
    part_bytes = 1_000_003

    replace_file(
        tmp_path / "file", [b"", *(data[start : start + part_bytes] for start in range(0, len(DATA), part_bytes))]
    )

    assert (tmp_path / "file").read_bytes() == DATA[:size_bytes]
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


@pytest.mark.parametrize("end", [b"", b"end"])
def test_runs_of_zeros_keep_their_length(tmp_path: Path, end: bytes) -> None:
    parts = [bytes(BUFFER_BYTES), DATA[:BUFFER_BYTES], bytes(BUFFER_BYTES), end]

    replace_file(tmp_path / "file", parts)

    assert (tmp_path / "file").read_bytes() == b"".join(parts)


def test_a_file_system_that_fails_direct_writes_gets_ordinary_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    switches: list[bool] = []

    def set_direct_io(descriptor: int, *, is_direct: bool) -> bool:
        switches.append(is_direct)
        return is_direct

    def write_unless_direct(descriptor: int, data: memoryview, offset: int) -> None:
        if switches[-1]:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        write_all(descriptor, data, offset)

    monkeypatch.setattr(staged_file, "set_direct_io", set_direct_io)
    monkeypatch.setattr(staged_file, "write_all", write_unless_direct)

    replace_file(tmp_path / "file", [DATA])

    assert (tmp_path / "file").read_bytes() == DATA
    assert switches == [True, False]


def test_a_closed_file_is_gone_and_takes_no_more_bytes(tmp_path: Path) -> None:
    file = StagedFile(tmp_path / "file")
    file.write([DATA])

    file.close()

    # The thread of a cancelled write may begin only now, when the buffer belongs to another file.
    with pytest.raises(OSError, match=os.strerror(errno.ECANCELED)):
        file.write([DATA])
    assert list(tmp_path.iterdir()) == []
