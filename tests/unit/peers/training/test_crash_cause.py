"""A trainer's supervisor shows the last line of its standard error as the cause of an unexpected crash."""

import subprocess
import sys

import pytest

from swarm.node.lifecycle.spawn import read_cause
from tests.long import LONG

CRASHING_TRAINER = """
import gc, sys
from unittest.mock import Mock, patch
from peers.training import trainer

def work(config):
    import triton
    gc.freeze()
    raise ValueError("the real cause")

sys.argv.append("{}")
with patch("msgspec.json.decode", return_value=Mock(parent_pid=0)):
    trainer.main(work)
"""


@LONG
def test_tritons_report_of_leaks_does_not_hide_the_cause() -> None:
    pytest.importorskip("triton", reason="PyTorch's CPU build comes without Triton")

    crash = subprocess.run([sys.executable, "-c", CRASHING_TRAINER], capture_output=True, check=False)

    assert read_cause(crash.stderr, crash.returncode) == "ValueError: the real cause"
