"""The priority and the settings with which a sandboxed program starts."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from peers.machine import sandboxed

MAX_NICENESS = 19
# Where Linux schedules each session as a group (an "autogroup"), the group has a niceness of its own.
PRINT_SETTINGS = """
import os
group = open("/proc/self/autogroup").read() if os.path.exists("/proc/self/autogroup") else ""
print(os.nice(0), os.environ["TORCH_DISABLE_NATIVE_JIT"], *group.split()[-1:])
"""
# The niceness at the start, and then that of a second thread and of the session once they have changed.
FOLLOW_PRIORITY = """
import os, threading, time
def follow():
    print(os.nice(0))
    while os.nice(0) == first or (has_group and not open("/proc/self/autogroup").read().endswith(" 3\\n")):
        time.sleep(0.01)
    print(os.nice(0))
first = os.nice(0)
has_group = os.path.exists("/proc/self/autogroup")
threading.Thread(target=follow).start()
"""


@pytest.mark.parametrize("nice", [0, 3])
def test_a_program_and_its_session_get_the_priority(nice: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandboxed, "start_sandboxed", partial(sandboxed.start_sandboxed, nice=nice))

    result = sandboxed.run_inside([sys.executable, "-c", PRINT_SETTINGS], limit_s=60, has_driver=True)

    assert result.code == 0, result.errors
    process_niceness, is_jit_disabled, *group_niceness = map(int, result.output.split())
    assert process_niceness == min(MAX_NICENESS, os.nice(0) + nice)
    assert is_jit_disabled
    assert group_niceness in ([], [nice]), "a kernel without autogroups prints nothing"


def test_programs_that_start_together_all_get_the_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandboxed, "start_sandboxed", partial(sandboxed.start_sandboxed, nice=3))
    run = partial(sandboxed.run_inside, limit_s=60, has_driver=True)

    with ThreadPoolExecutor() as pool:
        results = list(pool.map(run, [[sys.executable, "-c", PRINT_SETTINGS]] * 4))

    for result in results:
        assert result.code == 0, result.errors
        assert result.output.split()[2:] in ([], ["3"]), "a kernel without autogroups prints nothing"


@pytest.mark.skipif(os.nice(0) + 3 > MAX_NICENESS, reason="the tests already run at the lowest priority")
def test_a_delayed_priority_reaches_the_running_threads_and_the_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandboxed, "start_sandboxed", partial(sandboxed.start_sandboxed, nice=3, nice_after_s=1.5))

    result = sandboxed.run_inside([sys.executable, "-S", "-c", FOLLOW_PRIORITY], limit_s=60, has_driver=True)

    assert result.code == 0, result.errors
    assert list(map(int, result.output.split())) == [os.nice(0), os.nice(0) + 3]
