"""Tracks which files were synced before the file that refers to them, and so would survive a power cut."""

import os
from pathlib import Path

import pytest


class SyncRecorder:
    """Records `os.fsync` calls, up to the last time that a file named `commit_file` was renamed into place."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, commit_file: str) -> None:
        # Files are identified by their inodes, which survive renaming and hard links.
        self._synced_inodes: set[int] = set()
        self._synced_before_commit: set[int] = set()
        real_fsync = os.fsync
        real_rename = Path.rename

        def fsync(descriptor: int) -> None:
            self._synced_inodes.add(os.fstat(descriptor).st_ino)
            real_fsync(descriptor)

        def rename(path: Path, target: Path) -> Path:
            if Path(target).name == commit_file:
                self._synced_before_commit = set(self._synced_inodes)
            return real_rename(path, target)

        monkeypatch.setattr(os, "fsync", fsync)
        monkeypatch.setattr(Path, "rename", rename)

    def was_synced_before_commit(self, path: Path) -> bool:
        return path.stat().st_ino in self._synced_before_commit
