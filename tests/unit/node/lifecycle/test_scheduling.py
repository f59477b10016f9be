"""A node asks to be scheduled as a batch job, and respects what its user has chosen."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarm.node.lifecycle.heap import schedule_as_batch


@pytest.mark.parametrize(("before", "after"), [(os.SCHED_OTHER, os.SCHED_BATCH), (os.SCHED_IDLE, os.SCHED_IDLE)])
def test_only_the_default_policy_changes_and_niceness_stays(before: int, after: int) -> None:
    def check() -> None:
        os.sched_setscheduler(0, before, os.sched_param(0))
        niceness = os.nice(3)
        schedule_as_batch()
        assert (os.sched_getscheduler(0), os.nice(0)) == (after, niceness)

    with ThreadPoolExecutor(1) as thread:  # Linux keeps both for each thread
        thread.submit(check).result()
