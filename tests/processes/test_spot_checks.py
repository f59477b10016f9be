"""Tests spot checks among real peers.

In a spot check, the server asks one trainer (the checker, stored as `auditor`) to test whether other peers' updates
came from the run's text. The result has a t statistic for each checked peer.
"""

from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.python_reference import reference_pages
from swarm import events
from tests.processes.commands import assert_same_states, wait_for
from tests.processes.slow_steps import SlowSteps
from tests.processes.spot_checked_run import found_spot_checked_run


@pytest.mark.timeout(900)
def test_trainer_spot_checks_another_for_the_server(slow_steps: SlowSteps, cleanup: ExitStack, tmp_path: Path) -> None:
    """Checks need four trainers. Two are stand-ins, which list no text and therefore neither check nor are checked."""
    run = found_spot_checked_run(tmp_path, cleanup, text="\n".join(reference_pages()))
    server = run.bootstrap()
    trainers = [run.join(name) for name in ("ada", "bo")]
    for trainer in trainers:
        trainer.wait_for(events.StateReady)
    stand_ins = [run.train(name) for name in ("cy", "di")]
    for volunteer in (*trainers, *stand_ins):
        volunteer.wait_for(events.FirstCounted)

    def checks_with_signal() -> list[events.Audited]:
        """An event rounds t to a tenth, so an early check can report 0 by chance."""
        return [check for check in server.events_of(events.Audited) if any(check.t.values())]

    with slow_steps.full_speed():  # a check advances by a few sequences in each step
        wait_for("a spot check with a t other than 0", checks_with_signal, 600)

    spot_check = checks_with_signal()[0]
    t_statistic_by_peer = spot_check.t
    assert spot_check.auditor not in t_statistic_by_peer, "the checker must not check itself"
    assert {spot_check.auditor, *t_statistic_by_peer} == {trainer.id for trainer in trainers}
    assert spot_check.seconds > 0, spot_check
    assert_same_states(server, *trainers, *stand_ins)
