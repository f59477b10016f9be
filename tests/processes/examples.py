"""The path of the example job for clusters."""

from tests.paths import ROOT

CLUSTER_JOB_EXAMPLE = ROOT / "examples/cluster_job.py"
