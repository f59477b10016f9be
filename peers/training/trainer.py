"""The built-in trainer: trains a causal LM on a folder of text. Run as `python -m peers.training.trainer CONFIG_JSON`.

The trainer reads the data and has no network. Its launcher (`swarm.sandbox`) leaves it only its data, its scratch
folder, and the socket and shared memory from its node process.

`train` connects to the node (`connection.py`), prepares the device, the model and the text (`set_up.py`), trains with
or without differential privacy (`private_loop.py`, `token_training.py`), and exports the result. Slow imports happen
inside it, because the gateway shares `main`, and because torch must see the allocator's settings first.

With several devices, this module runs once for each, as a *rank*. Only the first rank talks to the node and exports.
"""

import atexit
import gc
import os
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from peers.machine.drivers import allocator_settings
from peers.training.config import TrainerConfig
from peers.training.launcher import NODE_GONE
from swarm.errors import NetworkError, TapestryError
from swarm.node.lifecycle.spawn import write_cause
from swarm.platform.processes import die_with_parent, ignore_stop_signals
from swarm.runtime.hub_code import forbid_hub_kernels


def main(work: Callable[[TrainerConfig], None]) -> None:
    """Run a trainer or a gateway as a process, with the exit codes that its supervisor expects."""
    forbid_hub_kernels()
    config = msgspec.json.decode(sys.argv[1], type=TrainerConfig)
    if config.parent_pid:
        die_with_parent(config.parent_pid)
    ignore_stop_signals()
    # After a crash, Triton would report frozen objects as leaks, and its last line would pass for the cause.
    atexit.register(gc.unfreeze)
    try:
        work(config)
    except NetworkError:
        sys.exit(NODE_GONE)
    except TapestryError as error:
        write_cause(error)
        sys.exit(1)
    os._exit(0)  # skips torch's cleanup, which would take seconds


def train(config: TrainerConfig) -> None:
    """Set the trainer up, train until the node stops, and then export the Shared Base."""
    gc.disable()  # until `set_up` has built the model: imports make no garbage, and collections would take a second
    os.environ.update(allocator_settings(Path("/")) | os.environ)
    import torch

    from peers.models.lora.adapter_folder import save_adapter
    from peers.models.weights import save_model
    from peers.training.connection import connect
    from peers.training.set_up import set_up
    from peers.training.token_training import train_on_tokens
    from swarm.storage.disk import disk_errors

    torch.set_num_threads(config.options.threads_of_rank)
    connection = connect(config)
    context = set_up(config, connection)

    privacy_rules = config.options.dp
    if privacy_rules is None:
        base_N = train_on_tokens(context, Path(config.packed))
    else:
        from peers.training.private_loop import train_on_examples

        base_N = train_on_examples(context, privacy_rules)

    if connection.ranks.is_first:
        charter_model = context.charter.model
        model_files = context.model_files
        del context  # the export needs the memory of the model
        gc.unfreeze()
        gc.collect()
        with disk_errors(Path(config.export)):
            save = save_adapter if charter_model.is_adapter else save_model
            save(charter_model, base_N, model_files, Path(config.export))


if __name__ == "__main__":
    main(train)
