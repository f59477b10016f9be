"""Founds a run whose peers spot-check each other's updates."""

from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from tests.processes.commands import Peer, run_json
from tests.processes.credentials import TINY_MODEL, write_labelled_text
from tests.processes.founded_run import FoundedRun


def start_spot_checked_run(folder: Path, stack: ExitStack, text: str) -> list[Peer]:
    """The server, and the PCs."""
    (write_labelled_text(folder / "text", "ada") / "text.txt").write_text(text)
    run_json("corpus", "pack", folder / "text", "--out", folder / "packed", "--vocabulary", 512)
    # With the usual chunks so small a model has one, and the server sees no update unless it owns that.
    chunks = patch("peers.founding.presets.usual_chunk_elements", return_value=16_384)
    with chunks, patch.dict(TINY_MODEL, hidden_size=64, intermediate_size=512):
        run = FoundedRun(folder, stack, "--corpus", folder / "packed", "--tokens", "1B", "--sequence-length", 64)
    return [run.bootstrap(), *(run.join(name) for name in ("ada", "bo", "cy", "di"))]
