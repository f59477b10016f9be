"""A model that `fully_shard` cuts for all devices of a machine, and that trains together with others: one peer.

The script takes part in the run of `plain_pytorch.py`, with the same charter. The number of devices may differ:

    torchrun --standalone --nproc-per-node 8 examples/fsdp.py --bootstrap INVITE --state state-1

Lines marked (1) to (3) differ from training alone. DistributedDataParallel works as well as `fully_shard`.
"""

import os

import torch
import torch.distributed as dist
from plain_pytorch import BATCH, INPUTS, OUTPUTS, make_model, read_options
from safetensors.torch import save_file
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard

import swarm


def main() -> None:
    options = read_options()
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    kind = "cpu"
    if torch.accelerator.is_available():
        torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
        kind = torch.accelerator.current_accelerator().type
    dist.init_process_group()  # before swarm.join, so that the ranks know each other

    hidden_map = torch.randn(INPUTS, OUTPUTS, generator=torch.Generator().manual_seed(1)).to(kind)
    points = torch.Generator().manual_seed(options.seed * ranks + rank)  # different points on each device
    with swarm.join(  # (1) new: the first rank starts the node process
        charter=options.charter,
        bootstrap=options.bootstrap,
        policy=options.policy,
        identity=options.identity,
        state=options.state,
        listen=options.listen,
        max_rounds=options.rounds,
    ) as run:
        model = make_model().to(kind)
        for layer in model:
            if isinstance(layer, nn.Linear):
                fully_shard(layer)
        fully_shard(model)
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=1e-2))  # (2) new: run.wrap(model, ...)
        while not optimizer.is_finished:  # (3) new: ends after --rounds or with Ctrl+C, on all ranks at once
            inputs_BI = torch.randn(BATCH // ranks, INPUTS, generator=points).to(kind)
            loss = nn.functional.mse_loss(model(inputs_BI), inputs_BI @ hidden_map)
            trained_for = optimizer.round
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if rank == 0 and (optimizer.round != trained_for or optimizer.is_finished):
                print(f"round {trained_for}: loss {loss.item():.4f}", flush=True)

    whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    if rank == 0:
        save_file(whole, options.out)
        print(f"Shared Base of round {optimizer.final_round} in {options.out}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
