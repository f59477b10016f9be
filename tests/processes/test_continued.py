"""Tests continued training of a real model of 14 million parameters, by running the lab tests/lab/continued.

The lab founds a run on German and English text, and starts two volunteers. One of them has the model in its Hugging
Face cache, and the other does not. The lab's result says under "bars" whether each of its quality targets was met.
"""

import json
import subprocess

import pytest

from tests.needs import NEEDS_USER_NAMESPACES
from tests.processes.commands import ENVIRONMENT
from tests.processes.forking import forked_interpreter

# Without these settings, glibc would map and clear the 50 MB of logits anew in every step.
KEEP_FREED_MEMORY = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**30)}


@pytest.mark.timeout(1800)
@NEEDS_USER_NAMESPACES
def test_two_volunteers_teach_an_open_model_german_and_anybody_takes_it_home() -> None:
    command = [*forked_interpreter(), "-m", "tests.lab.continued", "--model", "EleutherAI/pythia-14m"]
    command += ["--tokens", "18000", "--scored", "german", "english", "--scored-tokens", "4000"]

    lab = subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT | KEEP_FREED_MEMORY, check=False)

    assert lab.returncode == 0, lab.stdout + lab.stderr
    result = json.loads(lab.stdout)
    assert all(result["bars"].values())
    assert not result["warnings"]
    peers = result["run"]["peers"]
    assert peers["has-the-model"]["state_from"] != "download"
    assert peers["has-nothing"]["state_from"] == "download"
    assert all(peer["corpora"] == ["english", "german"] for peer in peers.values())
