"""A script that fills the file system of the state folder in its argument, and prints what saving then does as JSON.

`test_checkpoints.py` runs it on a tiny file system of its own.
"""

import asyncio
import json
import sys
from pathlib import Path

from swarm import events
from swarm.errors import StateError
from swarm.storage.resume import resume
from swarm.storage.store import DiskStore
from tests.unit.chain.samples import save_round
from tests.unit.storage.checkpointing import CHAIN, HEADS, RUN, write_checkpoint


def fill_disk(path: Path) -> str | None:
    """Write to a file until that fails, and return the error's text."""
    with path.open("wb", buffering=0) as file:
        try:
            while True:
                file.write(bytes(512))
        except OSError as error:
            return error.strerror


def main(folder: Path) -> None:
    report: dict[str, object] = {}
    store = DiskStore(folder)
    asyncio.run(save_round(store, CHAIN[0]))
    report["filling_error"] = fill_disk(folder / "ballast")

    reported = write_checkpoint(store, HEADS[2])
    failure, note = sorted(reported, key=lambda event: type(event).__name__)
    assert isinstance(failure, events.CheckpointFailed)
    assert isinstance(note, events.Note)
    report["checkpoint_error"] = failure.reason
    report["newest_checkpoint"] = failure.newest
    report["residual_error"] = note.text

    try:
        asyncio.run(store.save_acceptor(b"vote" * 2000))
    except StateError as error:
        report["vote_error"] = str(error)

    warnings: list[str] = []
    head = asyncio.run(resume(RUN, DiskStore(folder), warnings.append))
    assert head is not None
    assert not warnings
    report["resumed_round"] = head.round

    (folder / "ballast").unlink()
    (success,) = write_checkpoint(DiskStore(folder), HEADS[2])
    assert isinstance(success, events.CheckpointSaved)
    report["round_saved_after_freeing_space"] = success.round
    print(json.dumps(report))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
