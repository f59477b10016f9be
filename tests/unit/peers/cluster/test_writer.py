"""Tests that a rank writes its weights in the background only if they are large, within a limit, and without errors."""

from pathlib import Path

import pytest

from peers.cluster import writer
from peers.cluster.writer import Writer


def write_order(own_writer: Writer, folder: Path, names: str) -> list[str]:
    """Write a file of ten bytes for each letter, and return those that were written directly."""
    own_writer.begin()
    for name in names:
        assert own_writer.write(folder / name, bytes(10)) == 10
    direct = [name for name in names if (folder / name).exists()]
    own_writer.finish()
    own_writer.wait()
    return direct


def test_small_writes_stay_direct(tmp_path: Path) -> None:
    own_writer = Writer()

    assert write_order(own_writer, tmp_path, "a") == ["a"]
    assert write_order(own_writer, tmp_path, "b") == ["b"]


def test_after_a_large_write_files_go_to_the_background_up_to_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "LARGE_BYTES", 10)
    monkeypatch.setattr(writer, "MAX_HELD_BYTES", 20)
    own_writer = Writer()

    assert write_order(own_writer, tmp_path, "a") == ["a"]
    assert write_order(own_writer, tmp_path, "bcd") == ["d"]
    assert {path.name: path.stat().st_size for path in tmp_path.iterdir()} == dict.fromkeys("abcd", 10)


def test_after_an_error_in_the_background_the_next_write_raises_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(writer, "LARGE_BYTES", 10)
    own_writer = Writer()
    write_order(own_writer, tmp_path, "a")

    not_a_folder = tmp_path / "a"
    write_order(own_writer, not_a_folder, "b")

    assert "could not write its weights" in caplog.text
    with pytest.raises(NotADirectoryError):
        write_order(own_writer, not_a_folder, "c")


def test_an_order_that_the_gateway_has_dropped_is_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(writer, "LARGE_BYTES", 10)
    own_writer = Writer()
    write_order(own_writer, tmp_path, "a")

    write_order(own_writer, tmp_path / "gone", "b")

    assert not caplog.text
    assert write_order(own_writer, tmp_path, "c") == []
