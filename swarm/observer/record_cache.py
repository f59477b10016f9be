"""Keeps the records that visitors of a run have verified, so that the next command fetches only the new ones.

    ~/.cache/tapestry/records/RUN_ID/0/records/000000007

One command at a time uses a folder; others take the next. The folders may be deleted at any time between commands.
"""

import os
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from platformdirs.unix import Unix

from swarm.errors import StateError
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.store import DiskStore

PLACE_VARIABLE = "TAPESTRY_RECORD_CACHE"
_FOLDERS = 3


@contextmanager
def cached_records(run_id: str) -> Generator[DiskStore]:
    """A store for one run's records. It is temporary if all folders are in use, or none can be written."""
    with ExitStack() as stack:
        yield _kept(run_id, stack) or DiskStore(Path(stack.enter_context(tempfile.TemporaryDirectory())))


def _kept(run_id: str, stack: ExitStack) -> DiskStore | None:
    for number in range(_FOLDERS):
        with suppress(StateError, OSError, RuntimeError):  # the last: a user without a home folder
            place = Path(os.environ.get(PLACE_VARIABLE) or Unix("tapestry").user_cache_path / "records") / run_id
            place.mkdir(mode=0o700, parents=True, exist_ok=True)  # only members may read a closed run's records
            stack.enter_context(StateLock(place / str(number)))
            return DiskStore(place / str(number))
    return None
