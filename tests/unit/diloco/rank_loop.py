"""A training loop of one's own that several ranks run; `test_ranks.py` plays the node.

python -m tests.unit.diloco.rank_loop whole|replicas|shards [STEPS]
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import swarm

ROWS = 8


def make_model() -> nn.Module:
    """A model with some tensors that are cut unevenly, and some with fewer rows than there are ranks."""
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(7, 5), nn.Tanh(), nn.Linear(5, 1))


def rows_of(step: int) -> torch.Tensor:
    return torch.randn(ROWS, 7, generator=torch.Generator().manual_seed(step))


def main(how: str, steps: str = "-1") -> None:
    torch.set_num_threads(1)
    number = int(os.environ.get("RANK", "0"))
    count = int(os.environ.get("WORLD_SIZE", "1"))
    if count > 1:
        dist.init_process_group("gloo")
    run = swarm.join()
    model = made = make_model()
    match how:
        case "replicas":
            model = DistributedDataParallel(made)
        case "shards":
            fully_shard(made[0])
            fully_shard(made)
        case _:
            pass
    optimizer = run.wrap(model, torch.optim.AdamW(made.parameters(), lr=0.01))
    step = 0
    while not optimizer.is_finished and step != int(steps):
        rows = rows_of(step)[number::count]
        loss = model(rows).square().mean()
        loss.backward()
        optimizer.report(tokens=len(rows), loss=loss)
        optimizer.step()
        optimizer.zero_grad()
        step += 1
    run.close()
    print(number, optimizer.final_round, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
