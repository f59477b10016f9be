"""The paths of the scripts in examples/ that tests run."""

from tests.paths import ROOT

CLUSTER_JOB_EXAMPLE = ROOT / "examples/cluster_job.py"
FSDP_EXAMPLE = str(ROOT / "examples/fsdp.py")
PEFT_EXAMPLE = ROOT / "examples/peft_lora.py"
PLAIN_PYTORCH_EXAMPLE = str(ROOT / "examples/plain_pytorch.py")
VISION_EXAMPLE = str(ROOT / "examples/vision.py")
