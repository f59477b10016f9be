"""Uses torch as training scripts do, with several processes inside the walls. Run as a program.

    python libraries.py WHAT

Ends with 0 if it worked, and else with the error.
"""

import os
import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, multiprocessing, nn
from torch.utils.data import DataLoader, Dataset

RANKS = 2
LIMIT = timedelta(seconds=60)


class Squares(Dataset[Tensor]):
    """Tensors that workers make and hand over."""

    def __len__(self) -> int:
        return 32

    def __getitem__(self, index: int) -> Tensor:
        return torch.full((4,), float(index * index))


def load(method: str) -> None:
    batches = DataLoader(Squares(), batch_size=8, num_workers=2, multiprocessing_context=method)
    for _ in range(2):
        total = sum(float(batch_B4[:, 0].sum()) for batch_B4 in batches)
        assert total == sum(index * index for index in range(32)), total


def compile_a_model() -> None:
    """Uses the inductor's C++ backend: it needs a compiler, a folder to keep code in, and threads of its own."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 2))
    compiled = torch.compile(model)
    points_B8 = torch.randn(4, 8)
    compiled(points_B8).square().mean().backward()
    torch.testing.assert_close(compiled(points_B8), model(points_B8))
    assert any(Path(os.environ["TORCHINDUCTOR_CACHE_DIR"]).rglob("*.so")), "nothing was compiled"


def reduce(rank: int, port: int) -> None:
    """One rank: meets the others by a store over TCP, and adds up with them."""
    store = dist.TCPStore("127.0.0.1", port, RANKS, is_master=False, timeout=LIMIT)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS, timeout=LIMIT)
    own = torch.full((1000,), float(rank + 1))
    dist.all_reduce(own)
    assert own.eq(3.0).all(), own
    dist.barrier()
    dist.destroy_process_group()


def reduce_among_ranks() -> None:
    store = dist.TCPStore("127.0.0.1", 0, RANKS, is_master=True, wait_for_workers=False, timeout=LIMIT)
    multiprocessing.spawn(reduce, (store.port,), nprocs=RANKS)


def main() -> None:
    torch.set_num_threads(1)
    match sys.argv[1]:
        case "fork" | "spawn" as method:
            load(method)
        case "compile":
            compile_a_model()
        case "gloo":
            reduce_among_ranks()
        case other:
            sys.exit(f"nothing is called {other}")


if __name__ == "__main__":
    main()
