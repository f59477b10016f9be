"""The script that each rank runs in the jobs of `test_meshes.py`.

With the arguments `FOLDER KIND`, four ranks hold a toy model and obey the gateway in FOLDER. KIND names either a way
to split the model (see `split_model`) or a fault of one rank (see `inject_fault`). With `--config` among the
arguments, the script runs examples/cluster_job.py instead.
"""

import errno
import runpy
import sys
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from toy_model import ToyModel

from peers.cluster.job import Engine, Gateway

EXAMPLE = runpy.run_path("examples/cluster_job.py")
FAULTY_RANK = 2


def split_model(model: ToyModel, kind: str, rank: int) -> None:
    """Apply tensor (tp), pipeline (pp), expert (ep) or sharded data parallelism (fsdp, hsdp), or two of them.

    With any other kind, each rank keeps the whole model.
    """
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    if "tp" in kind:
        parallelize_module(model, mesh["inner"], {"layers.*.up": ColwiseParallel(), "layers.*.down": RowwiseParallel()})
    if "pp" in kind:
        # Each stage drops one of the two layers, and both keep the tied embedding.
        del model.layers[str(rank % 2)]
    if kind == "ep":
        for layer in model.layers.values():
            layer.experts = nn.ModuleDict({str(rank): layer.experts[str(rank)]})

    if kind == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (4,)))
    elif kind == "hsdp":
        fully_shard(model, mesh=mesh)
    elif "fsdp" in kind:
        fully_shard(model, mesh=mesh["outer"])


def inject_fault(kind: str) -> None:
    """Make this rank unable to write files ("full disk"), or to see the gateway's files ("blind")."""
    if kind == "full disk":
        patch("pathlib.Path.write_bytes", side_effect=OSError(errno.ENOSPC, "No space left on device")).start()
    elif kind == "blind":
        patch.multiple("peers.cluster.shared_files", is_listed=lambda _: False, LATE_FILES_S=0.05).start()


def gather_weights(model: nn.Module) -> Tensor:
    """Return the parameters of this rank as one vector, with the shards of other ranks filled in."""
    tensors = [weight.full_tensor() if isinstance(weight, DTensor) else weight for weight in model.parameters()]
    return torch.cat([tensor.flatten() for tensor in tensors])


def main() -> None:
    if "--config" in sys.argv:
        EXAMPLE["main"]()
        return

    folder, kind = sys.argv[1:]
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = ToyModel()
    split_model(model, kind, rank)
    if rank == FAULTY_RANK:
        inject_fault(kind)

    # The job reports its weights in place of held-out losses, so that a test can read them through torch alone.
    # Reading them back with a `give` order would cancel out a wrong offset in `set`.
    engine = Engine(model, [], held_out=lambda: gather_weights(model))
    with Gateway(folder, engine) as gateway:
        while gateway.next_step():
            dist.barrier()
            gateway.count_step(tokens=1, loss=0.0)
