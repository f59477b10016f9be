"""Four built-in trainers on a run's own text audit each other."""

from contextlib import ExitStack
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median
from unittest.mock import patch

from swarm import events
from tests.processes.papers import MODEL, write_data
from tests.processes.processes import Peer, digests_of, done
from tests.processes.test_found import Founded


def audited_run(folder: Path, stack: ExitStack, text: str) -> list[Peer]:
    """The server, and the PCs. The test of an audit needs a model that is large beside an update's sequences."""
    (write_data(folder / "text", "ada") / "text.txt").write_text(text)
    done("corpus", "pack", folder / "text", "--out", folder / "packed")
    with patch.dict(MODEL, intermediate_size=512):
        run = Founded(folder, stack, "--corpus", folder / "packed", "--tokens", "1B")
    return [run.bootstrap(), *(run.join(name) for name in ("ada", "bo", "cy", "di"))]


def test_real_updates_agree_with_the_text_that_they_claim(tmp_path: Path) -> None:
    with ExitStack() as stack:
        server, *pcs = audited_run(tmp_path, stack, "\n".join(topics.values()))
        for pc in pcs:
            pc.wait_for(events.FirstCounted)
        audit = server.wait_for(events.Audited)
        assert median(audit.t.values()) > 2 and audit.auditor not in audit.t, audit
        assert all(len(each) == 1 for each in digests_of(server, *pcs).values())
