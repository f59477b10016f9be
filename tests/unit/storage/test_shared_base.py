"""Tests that an older export of the Shared Base is renamed rather than overwritten, and can still be found."""

from pathlib import Path

from swarm.storage.past_rounds import derived_files
from swarm.storage.shared_base import EXPORT, exports, set_aside


def test_setting_aside_without_an_export_does_nothing(tmp_path: Path) -> None:
    set_aside(tmp_path / EXPORT)

    assert exports(tmp_path) == []


def test_older_export_keeps_its_files_under_another_name(tmp_path: Path) -> None:
    folder = tmp_path / EXPORT

    for text in ("first", "second", "third"):
        set_aside(folder)
        folder.mkdir()
        (folder / "file").write_text(text)

    assert [(path.name, (path / "file").read_text()) for path in exports(tmp_path)] == [
        (EXPORT, "third"),
        (f"{EXPORT}.before-1", "first"),
        (f"{EXPORT}.before-2", "second"),
    ]
    # A member that withdraws its data is shown all files that were derived from it.
    assert set(derived_files(tmp_path, since=0)) == set(exports(tmp_path))
