"""Tests that four built-in trainers on a run's own text make spot checks of each other."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.python_reference import reference_pages
from swarm import events
from tests.processes.commands import digests_by_round
from tests.processes.spot_checked_run import start_spot_checked_run


@pytest.mark.timeout(900)
def test_trainer_spot_checks_the_others_for_the_server(tmp_path: Path) -> None:
    with ExitStack() as stack:
        server, *pcs = start_spot_checked_run(tmp_path, stack, "\n".join(reference_pages()))
        for pc in pcs:
            pc.wait_for(events.FirstCounted)
        audit = server.wait_for(events.Audited, limit_s=600)
        assert any(audit.t.values()), audit
        assert audit.seconds > 0, audit
        assert audit.auditor not in audit.t, audit
        assert all(len(each) == 1 for each in digests_by_round(server, *pcs).values())
