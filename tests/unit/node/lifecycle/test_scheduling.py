"""A node asks to be scheduled as a batch job, and respects what its user has chosen."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from swarm.platform.machine import schedule_as_batch

THIS_THREAD = 0


@pytest.mark.parametrize(
    ("initial_policy", "expected_policy"),
    [(os.SCHED_OTHER, os.SCHED_BATCH), (os.SCHED_IDLE, os.SCHED_IDLE)],
    ids=["default", "chosen by the user"],
)
def test_only_the_default_policy_changes_and_niceness_stays(initial_policy: int, expected_policy: int) -> None:
    def check_in_this_thread() -> None:
        os.sched_setscheduler(THIS_THREAD, initial_policy, os.sched_param(0))
        niceness = os.nice(3)

        schedule_as_batch()

        assert os.sched_getscheduler(THIS_THREAD) == expected_policy
        assert os.nice(0) == niceness

    # Linux keeps both settings for each thread, so a new thread leaves those of pytest alone.
    with ThreadPoolExecutor(max_workers=1) as executor:
        executor.submit(check_in_this_thread).result()
