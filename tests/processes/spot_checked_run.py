"""Starts a run whose peers make spot checks, in which they test whether others' updates came from the run's text."""

from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from tests.processes.commands import Peer, run_json
from tests.processes.credentials import TINY_MODEL, write_labelled_text
from tests.processes.founded_run import FoundedRun


def found_spot_checked_run(folder: Path, stack: ExitStack, text: str) -> FoundedRun:
    """Found a run that provides `text` to its volunteers."""
    data = write_labelled_text(folder / "text", "ada")
    (data / "text.txt").write_text(text)
    run_json("corpus", "pack", data, "--out", folder / "packed", "--vocabulary", 512)

    # So small a model would usually be a single chunk, and the server sees updates only for chunks that it owns.
    small_chunks = patch("peers.founding.presets.usual_chunk_elements", return_value=16_384)
    wider_model = patch.dict(TINY_MODEL, hidden_size=64, intermediate_size=512)
    sizes = ("--tokens", "1B", "--sequence-length", 64, "--batch-size", 4)
    with small_chunks, wider_model:
        return FoundedRun(folder, stack, "--corpus", folder / "packed", *sizes)


def start_spot_checked_run(folder: Path, stack: ExitStack, text: str) -> list[Peer]:
    """Found a run on `text`, and return its running server followed by four volunteers with the built-in trainer."""
    run = found_spot_checked_run(folder, stack, text)
    server = run.bootstrap()
    volunteers = [run.join(name) for name in ("ada", "bo", "cy", "di")]
    return [server, *volunteers]
