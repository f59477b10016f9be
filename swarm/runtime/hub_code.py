"""Keeps libraries from downloading code from the Hugging Face Hub and running it.

No charter pins such code, and a sandboxed trainer could not even fetch it. There are two kinds:

- *Kernels* come through the `kernels` package. transformers swaps them into a model's layers by default, and fetches
  one whenever a config names it. bitsandbytes fetches one when it is imported on some CPUs. This module stops them.
- *Remote code* is named by a config's `auto_map`. It runs only with `trust_remote_code`, for which transformers prompts
  by default. So every call that loads a model passes False, which `tests/unit/project/test_hub_code.py` checks.
"""

import os
import sys
from importlib.util import find_spec
from pathlib import Path

_USE_KERNELS = "USE_HUB_KERNELS"
NO_HUB_KERNELS = {
    _USE_KERNELS: "NO",
    # A direct request for a kernel ignores the variable above. It fails if there is no cache to download it to.
    "KERNELS_CACHE": os.devnull,
}
"""The environment of every process that Tapestry starts, including a user's script under `--trainer`."""


def forbid_hub_kernels() -> None:
    """Rules out Hub kernels in this process and its children, whatever the user's environment says.

    Each of Tapestry's own programs calls this first.
    """
    os.environ.update(NO_HUB_KERNELS)
    _hide_kernels_package()


def _hide_kernels_package() -> None:
    """Makes Hugging Face's `kernels` look uninstalled, so that libraries fall back at once without asking the Hub.

    transformers then also leaves out its wrappers around attention, which `torch.compile` cannot trace under
    activation checkpointing.
    """
    if "transformers" in sys.modules or "kernels" in sys.modules:
        return  # too late: transformers may already rely on the package
    spec = find_spec("kernels")
    # A user's script may have a module of its own with this name.
    if spec is not None and spec.origin is not None and Path(spec.origin).with_name("_internals").is_dir():
        sys.modules["kernels"] = None  # pyright: ignore[reportArgumentType]


def disable_hub_kernels_by_default() -> None:
    """Turns Hub kernels off in a script that imports Tapestry, unless its user has set `USE_HUB_KERNELS`."""
    integration = sys.modules.get("transformers.integrations.hub_kernels")
    # A model that was loaded with kernels would raise at its next `train()` if they were turned off now.
    has_model_with_kernels = getattr(integration, "_KERNEL_MAPPING_CACHE", None) is not None
    if not has_model_with_kernels:
        os.environ.setdefault(_USE_KERNELS, "NO")


# `import swarm` gets here. `swarm.join` would be too late, because scripts often load their model first.
if NO_HUB_KERNELS.items() <= os.environ.items():  # Tapestry has started this process
    _hide_kernels_package()
else:
    disable_hub_kernels_by_default()
