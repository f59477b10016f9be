"""Names and erases the folder in which a training loop's local parameters are stored.

    STATE/trainer/local/parameters.safetensors    their newest values (`swarm.diloco.local_keeper`)
    STATE/local-model/                            the model that a script with local parameters has saved at its end

The first is in the trainer's scratch folder, because a sandboxed script can write nowhere else. Neither is ever sent,
exported or put into an exit bundle.
"""

from pathlib import Path

from swarm.errors import disk_errors
from swarm.platform.files import remove_file, remove_tree
from swarm.sandbox.start import SCRATCH_NAME

LOCAL_MODEL = "local-model"
PARAMETERS_NAME = "parameters.safetensors"


def local_folder(state: Path) -> Path:
    """Return the folder for local parameters. It exists from the moment at which a loop begins to train some."""
    return state / SCRATCH_NAME / "local"


def erase_local_parameters(state: Path) -> None:
    """Erase the stored local parameters, including older and half-written files. Raises StateError."""
    folder = local_folder(state)
    with disk_errors(folder, "erase"):
        if folder.is_dir() and not folder.is_symlink():
            remove_tree(folder)
        else:
            remove_file(
                folder, missing_ok=True
            )  # a sandboxed script may have put a link here, which must not be followed
