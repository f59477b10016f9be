"""The temporary folders in which a node keeps its sockets.

A node holds a lock in its folder. When it makes one, it removes those that killed nodes have left, and no other files.
"""

import os
import socket
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from swarm.errors import StateError
from swarm.net.private_folder import PrivateFolder

MAKE_A_FOLDER_AND_WAIT = """
from swarm.net.private_folder import PrivateFolder
folder = PrivateFolder()
(folder.path / "control.sock").touch()
print(folder.path, flush=True)
input()
"""


@pytest.fixture(autouse=True)
def temp_dir(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder that serves as the system's temporary directory."""
    monkeypatch.setattr(tempfile, "tempdir", str(short_folder))
    return short_folder


def test_a_killed_process_leaves_nothing_for_long_and_a_living_one_keeps_its_folder(temp_dir: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", MAKE_A_FOLDER_AND_WAIT],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"TMPDIR": str(temp_dir)},
    ) as other_process:
        assert other_process.stdout is not None
        other_folder = Path(other_process.stdout.readline().strip())

        first_folder = PrivateFolder()
        assert (other_folder / "control.sock").exists()
        other_process.kill()

    second_folder = PrivateFolder()
    assert not other_folder.exists()
    assert first_folder.path.exists(), "a process does not remove its own earlier folder"

    first_folder.remove()
    second_folder.remove()
    assert list(temp_dir.iterdir()) == []


def test_folders_that_are_not_ours_are_left_alone(temp_dir: Path) -> None:
    """One folder has our prefix but no lock, and the other has a lock but not our prefix."""
    (temp_dir / "tapestry-demo").mkdir()
    (temp_dir / "tapestry-demo" / "report.html").touch()
    (temp_dir / "other-1").mkdir()
    (temp_dir / "other-1" / "owner.lock").touch()

    PrivateFolder().remove()

    assert sorted(path.name for path in temp_dir.iterdir()) == ["other-1", "tapestry-demo"]


def test_folder_is_accessible_only_to_its_owner() -> None:
    folder = PrivateFolder()

    assert folder.path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO) == 0
    folder.remove()


def test_folder_that_cannot_be_made_raises_a_clear_error(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(temp_dir / "nothing"))

    with pytest.raises(StateError, match=r"cannot make a folder in .*nothing: No such file"):
        PrivateFolder()


def test_socket_path_fits_even_with_a_long_temporary_directory(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Batch systems name that directory after project, person and job, but a socket's path has at most 107 bytes."""
    long_temp_dir = temp_dir / ("project-" * 12)
    long_temp_dir.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long_temp_dir))

    folder = PrivateFolder()

    try:
        with socket.socket(socket.AF_UNIX) as control:
            control.bind(str(folder.path / "control.sock"))
    finally:
        folder.remove()
