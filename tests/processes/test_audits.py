"""Four built-in trainers on a run's own text audit each other, and the page shows their credit as checked."""

import json
from contextlib import ExitStack
from pathlib import Path
from pydoc_data.topics import topics

import pytest

from swarm import events
from tests.long import LONG
from tests.processes.papers import MODEL, write_data
from tests.processes.processes import digests_of, done
from tests.processes.test_found import Founded


@LONG
def test_honest_trainers_pass(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MODEL, "hidden_size", 128)
    monkeypatch.setitem(MODEL, "intermediate_size", 1024)
    (write_data(tmp_path / "text", "ada") / "text.txt").write_text("\n".join(topics.values()))
    done("corpus", "pack", tmp_path / "text", "--out", tmp_path / "packed")
    with ExitStack() as stack:
        run = Founded(tmp_path, stack, "--corpus", tmp_path / "packed", "--tokens", "1B")
        server, pcs = run.bootstrap(), [run.join(name) for name in ("ada", "bo", "cy", "di")]
        for pc in pcs:
            pc.wait_for(events.FirstCounted)
        first = server.wait_for(events.AuditVerdict)
        server.wait_for_round(first.round + 2)
        print(*server.happened(events.Audited), sep="\n")
        assert all(each.has_passed for each in server.happened(events.AuditVerdict))
        assert all(len(each) == 1 for each in digests_of(server, *pcs).values())
        done("page", tmp_path / "server", "--out", tmp_path / "page")
        credit = json.loads((tmp_path / "page" / "credit.json").read_text())
        assert any(0 < each["checked_tokens"] < each["tokens"] for each in credit["credit"])
