"""Reads and writes files in the folder that a job shares with its gateway.

That folder is usually on a network file system, which may show a new file late or incomplete. So reads are retried, and
files are written under another name first. The gateway may run as another user of the folder's group.
"""

import json
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor

from .boxes import map_safetensors

LATE_FILES_S = 120.0
"""The time to wait for a file that must exist. NFS may hide a new file for a minute."""
MAX_JSON_BYTES = 2**26
_MIN_POLL_S = 0.002
_MAX_POLL_S = 0.25
_FIRST_NOTICE_S = 10.0
_GROUP_ALL = 0o070
_GROUP_READ = 0o040
_log = logging.getLogger(f"{__package__}.job")  # a site configures one logger for all of the job's messages


def make_group_folder(path: Path) -> None:
    """Create a missing folder that the group can use, because the gateway may run as another user of the group."""
    with suppress(FileExistsError):
        path.mkdir()
        path.chmod(path.stat().st_mode | _GROUP_ALL)


def is_listed(path: Path) -> bool:
    """Return whether a path exists, by listing its folder.

    NFS remembers for a minute that a name was missing, but asks its server again when the folder is opened.
    """
    return path in path.parent.iterdir()


def read_json(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file. Raises OSError or ValueError."""
    with path.open("rb") as file:
        fields = json.loads(file.read(MAX_JSON_BYTES))
    if not isinstance(fields, dict):
        raise ValueError("it holds no JSON object")
    return fields


def await_tensors(path: Path, size_bytes: int) -> dict[str, Tensor]:
    """Wait until the file system shows a file with its full size, and return its tensors."""

    def load_if_whole() -> dict[str, Tensor]:
        if not (is_listed(path.parent) and is_listed(path) and path.stat().st_size == size_bytes):
            raise TimeoutError(f"the file system does not show {path} with its {size_bytes} bytes")
        return map_safetensors(path)

    return retry(load_if_whole, str(path), LATE_FILES_S)


def write_atomically(path: Path, content: bytes | bytearray) -> int:
    """Write a file under another name and rename it, so that the gateway never sees a part. Return its size."""
    temporary = path.with_name(f".{path.name}.new")
    try:
        temporary.write_bytes(content)
        temporary.chmod(temporary.stat().st_mode | _GROUP_READ)
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)  # on a full disk, the answer needs this space
        raise
    return len(content)


def retry[T](attempt: Callable[[], T], awaited: str, limit_s: float) -> T:
    """Repeat an attempt to read a file until it succeeds. After `limit_s`, or without permission, raise its error."""
    backoff = back_off(awaited)
    while True:
        try:
            return attempt()
        except PermissionError:
            raise
        except OSError, ValueError:
            waited_s = next(backoff)
            if waited_s > limit_s:
                raise


def back_off(awaited: str) -> Iterator[float]:
    """Pause a little longer at each `next`, and yield the seconds waited so far. A long wait is logged."""
    waited_s = 0.0
    next_notice_s = _FIRST_NOTICE_S
    while True:
        pause_s = min(_MAX_POLL_S, _MIN_POLL_S + waited_s / 10)
        threading.Event().wait(pause_s)
        waited_s += pause_s
        if waited_s > next_notice_s:
            _log.warning("the job has waited %.0f s for %s", waited_s, awaited)
            next_notice_s *= 3
        yield waited_s
