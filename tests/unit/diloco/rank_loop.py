"""A user's training loop that `test_ranks.py` starts once for each rank (training process), while it plays the node.

    python -m tests.unit.diloco.rank_loop whole|replicas|shards [STEPS]

The model stays whole in one process, is replicated with DDP, or is sharded with FSDP. Without STEPS, the loop trains
until the node stops it. The variable LOCAL_PATTERN may name local parameters.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import swarm

BATCH_ROWS = 8
"""The rows of one step's batch, for all ranks together. Each row is reported as one token."""
_FEATURES = 7


def make_model() -> nn.Module:
    """Return a model with some tensors that are sharded unevenly, and some with fewer rows than there are ranks."""
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(_FEATURES, 5), nn.Tanh(), nn.Linear(5, 1))


def make_batch(step: int) -> torch.Tensor:
    """Return a batch that is the same in every rank."""
    return torch.randn(BATCH_ROWS, _FEATURES, generator=torch.Generator().manual_seed(step))


def parallelise(model: nn.Module, parallelism: str) -> nn.Module:
    if parallelism == "replicas":
        return DistributedDataParallel(model)
    if parallelism == "shards":
        fully_shard(model[0])
        fully_shard(model)
    return model


def main(parallelism: str, max_steps: int | None) -> None:
    torch.set_num_threads(1)
    rank = int(os.environ.get("RANK", "0"))
    world_size = int(os.environ.get("WORLD_SIZE", "1"))
    if world_size > 1:
        dist.init_process_group("gloo")

    run = swarm.join()
    model = parallelise(make_model(), parallelism)
    local = os.environ.get("LOCAL_PATTERN", "").split()
    optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.01), local=local)

    step = 0
    while not optimizer.is_finished and step != max_steps:
        own_rows = make_batch(step)[rank::world_size]
        loss = model(own_rows).square().mean()
        loss.backward()
        optimizer.report(tokens=len(own_rows), loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        step += 1

    run.close()
    print(rank, optimizer.final_round, flush=True)


if __name__ == "__main__":
    main(sys.argv[1], max_steps=int(sys.argv[2]) if len(sys.argv) > 2 else None)
