"""Tests that four built-in trainers on a run's own text make spot checks of each other."""

from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

from benchmarks.python_reference import reference_pages
from swarm import events
from tests.processes.credentials import MODEL, write_data
from tests.processes.processes import Peer, digests_of, done
from tests.processes.test_found import Founded


def audited_run(folder: Path, stack: ExitStack, text: str) -> list[Peer]:
    """The server, and the PCs."""
    (write_data(folder / "text", "ada") / "text.txt").write_text(text)
    done("corpus", "pack", folder / "text", "--out", folder / "packed", "--vocabulary", 512)
    # With the usual chunks so small a model has one, and the server sees no update unless it owns that.
    chunks = patch("peers.founding.presets.usual_chunk_elements", return_value=16_384)
    with chunks, patch.dict(MODEL, hidden_size=64, intermediate_size=512):
        run = Founded(folder, stack, "--corpus", folder / "packed", "--tokens", "1B", "--sequence-length", 64)
    return [run.bootstrap(), *(run.join(name) for name in ("ada", "bo", "cy", "di"))]


@pytest.mark.timeout(900)
def test_trainer_spot_checks_the_others_for_the_server(tmp_path: Path) -> None:
    with ExitStack() as stack:
        server, *pcs = audited_run(tmp_path, stack, "\n".join(reference_pages()))
        for pc in pcs:
            pc.wait_for(events.FirstCounted)
        audit = server.wait_for(events.Audited, limit_s=600)
        assert any(audit.t.values()), audit
        assert audit.seconds > 0, audit
        assert audit.auditor not in audit.t, audit
        assert all(len(each) == 1 for each in digests_of(server, *pcs).values())
