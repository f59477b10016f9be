"""Keeps the files that prove other participants' faults in STATE/evidence, within a limit on their number and size.

    STATE/evidence/NAME         one piece of evidence (swarm.chain.fault_proofs)
    STATE/evidence/NAME.halt    the marker that this evidence has halted the peer (swarm.round.monitoring.halting)

A faulty peer could produce evidence against itself without end, so the oldest files make room for new ones. Evidence
with a marker is never removed or replaced. It needs no limit, because a peer halts again only after the founders or its
operator have ended the previous halt.
"""

import re
import threading
from collections.abc import Mapping
from pathlib import Path

from swarm.platform.files import remove_file, sync_path
from swarm.storage.disk import disk_errors, read_file, remove_half_written, replace_file

EVIDENCE_FOLDER = "evidence"
MAX_EVIDENCE_FILES = 64
MAX_EVIDENCE_BYTES = 256 * 1024 * 1024
"""The limit on the total size of the evidence without a marker. The newest file is kept whatever its size."""
_MARKER_SUFFIX = ".halt"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,199}")
_OWNER_ONLY = 0o600
"""Evidence may contain parts of updates, so other users of the machine must not read it."""


def check_evidence_name(name: str) -> None:
    """Raise ValueError unless a name is safe as a file name, and cannot be mistaken for a marker's."""
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is no name for evidence: use up to 200 letters, digits, hyphens and underscores")


def evidence_to_evict(sizes_bytes: Mapping[str, int]) -> list[str]:
    """Return the names that must go for the rest to fit the limits, given all sizes from the oldest to the newest."""
    remaining = list(sizes_bytes)
    total_bytes = sum(sizes_bytes.values())
    evicted: list[str] = []
    while len(remaining) > 1 and (len(remaining) > MAX_EVIDENCE_FILES or total_bytes > MAX_EVIDENCE_BYTES):
        oldest = remaining.pop(0)
        total_bytes -= sizes_bytes[oldest]
        evicted.append(oldest)
    return evicted


class EvidenceFolder:
    """The evidence in a state folder. `Store` documents the methods, which block and raise StateError.

    The folder is created with its first file, and the operator may move any part of it away while the peer runs.
    """

    def __init__(self, state: Path) -> None:
        self.path = state / EVIDENCE_FOLDER
        self._write_lock = threading.Lock()

    def names(self) -> list[str]:
        with disk_errors(self.path, "read"):
            paths = [path for path in self.path.glob("*") if _NAME.fullmatch(path.name) and path.is_file()]
            paths.sort(key=lambda path: (path.stat().st_mtime_ns, path.name))
        return [path.name for path in paths]

    def load(self, name: str) -> bytes | None:
        check_evidence_name(name)
        return read_file(self.path / name)

    def save(self, name: str, data: bytes) -> None:
        check_evidence_name(name)
        with self._write_lock, disk_errors(self.path):
            markers = self.markers()
            if name in markers:
                return
            self._write(name, data)

            older_names = [other for other in self.names() if other != name and other not in markers]
            sizes_bytes = {other: (self.path / other).stat().st_size for other in (*older_names, name)}
            for evicted in evidence_to_evict(sizes_bytes):
                remove_file(self.path / evicted, missing_ok=True)

    def save_with_marker(self, name: str, data: bytes, marker: bytes) -> None:
        check_evidence_name(name)
        # The evidence comes first, because a marker without it means that the operator has ended the halt.
        with self._write_lock, disk_errors(self.path):
            self._write(name, data)
            self._write(f"{name}{_MARKER_SUFFIX}", marker)

    def markers(self) -> dict[str, bytes]:
        with disk_errors(self.path, "read"):
            paths = sorted(self.path.glob(f"*{_MARKER_SUFFIX}"))
        contents = {path.stem: read_file(path) for path in paths}
        return {name: marker for name, marker in contents.items() if marker is not None}

    def _write(self, file_name: str, data: bytes) -> None:
        if not self.path.is_dir():
            self.path.mkdir()
            sync_path(self.path.parent)
        remove_half_written(self.path)
        replace_file(self.path / file_name, [data], mode=_OWNER_ONLY)
