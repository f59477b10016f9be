"""The path of the example job for clusters."""

from tests.paths import ROOT

EXAMPLE = ROOT / "examples/cluster_job.py"
