"""A program that uses torch as training scripts do. test_libraries.py runs it in the sandbox.

It loads data with workers, makes an all-reduce between two processes, and compiles a model. All of that happens in one
program, because importing torch takes seconds. The exit code is 0 if everything worked.
"""

import os
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, multiprocessing, nn
from torch.utils.data import DataLoader, Dataset

RANKS = 2
SAMPLES = 32
TIMEOUT = timedelta(seconds=60)


class Squares(Dataset[Tensor]):
    """A data set whose sample i is filled with the square of i."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> Tensor:
        return torch.full((4,), float(index * index))


def load_with_workers(start_method: str, workers: int) -> None:
    """Read an epoch through worker processes, which hand their tensors over in shared memory."""
    batches = DataLoader(Squares(), batch_size=8, num_workers=workers, multiprocessing_context=start_method)
    total = sum(float(batch_B4[:, 0].sum()) for batch_B4 in batches)
    assert total == sum(index * index for index in range(SAMPLES)), total


def compile_a_model() -> None:
    """Use the inductor's C++ backend, which needs a compiler, a folder to keep code in, and threads of its own."""
    os.environ["TORCHINDUCTOR_VEC_ISA_OK"] = "0"  # testing and compiling vector instructions takes half a minute
    torch.manual_seed(0)
    # Only the forward pass of this model needs generated code, which takes seconds to compile.
    model = nn.Sequential(nn.GELU(), nn.Linear(8, 2, bias=False))
    compiled = torch.compile(model)
    points_B8 = torch.randn(4, 8)

    compiled(points_B8).square().mean().backward()

    torch.testing.assert_close(compiled(points_B8), model(points_B8))
    assert any(Path(os.environ["TORCHINDUCTOR_CACHE_DIR"]).rglob("*.so")), "nothing was compiled"


def run_rank(rank: int, store_port: int) -> None:
    """Find the other rank through a TCP store, and take part in one all-reduce."""
    store = dist.TCPStore("127.0.0.1", store_port, RANKS, is_master=False, timeout=TIMEOUT)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS, timeout=TIMEOUT)

    values = torch.full((1000,), float(rank + 1))
    dist.all_reduce(values)
    assert values.eq(1.0 + 2.0).all(), values

    dist.barrier()
    dist.destroy_process_group()


def reduce_among_ranks() -> None:
    store = dist.TCPStore("127.0.0.1", 0, RANKS, is_master=True, wait_for_workers=False, timeout=TIMEOUT)
    multiprocessing.start_processes(run_rank, (store.port,), nprocs=RANKS, start_method="fork")


def main() -> None:
    torch.set_num_threads(1)
    load_with_workers("fork", workers=2)
    load_with_workers("spawn", workers=1)  # each of these imports torch again
    reduce_among_ranks()
    compile_a_model()


if __name__ == "__main__":
    main()
