"""The jobs that `test_meshes.py` starts: `FOLDER MESH`, or the arguments of examples/cluster_job.py."""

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
from toy import Toy

from peers.cluster.job import Engine, Gateway

EXAMPLE = runpy.run_path("examples/cluster_job.py")


def main() -> None:
    if "--config" in sys.argv:
        EXAMPLE["main"]()
        return
    dist.init_process_group("gloo")
    (_, folder, kind), rank, model = sys.argv, dist.get_rank(), Toy()
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    if "tp" in kind:
        parallelize_module(model, mesh["inner"], {"layers.*.up": ColwiseParallel(), "layers.*.down": RowwiseParallel()})
    if "pp" in kind:  # both stages keep the tied tensor
        del model.layers[str(rank % 2)]
    if kind == "ep":
        for layer in model.layers.values():
            layer.experts = nn.ModuleDict({str(rank): layer.experts[str(rank)]})
    if "sdp" in kind:
        fully_shard(model, mesh={"fsdp": init_device_mesh("cpu", (4,)), "hsdp": mesh}.get(kind, mesh["outer"]))
    if kind == "full disk" and rank == 2:
        patch("pathlib.Path.write_bytes", side_effect=OSError(errno.ENOSPC, "No space left on device")).start()
    if kind == "blind" and rank == 2:
        patch.multiple("peers.cluster.shared_files", is_listed=lambda _: False, LATE_FILES_S=0.05).start()

    def gathered() -> Tensor:
        """Rank 0's weights, read through torch, because `give` would cancel out a wrong offset in `set`."""
        whole = [each.full_tensor() if isinstance(each, DTensor) else each for each in model.parameters()]
        return torch.cat([each.flatten() for each in whole])

    with Gateway(folder, Engine(model, [], held_out=gathered)) as gateway:
        while gateway.next_step():
            dist.barrier()
            gateway.count_step(1, 0.0)
