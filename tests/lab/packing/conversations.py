"""Measures how tightly conversations fill sequences, and what packing them and their index cost.

Run it with `make lab NAME=packing`, or alone with `python -m tests.lab.packing.conversations`.
"""

import argparse
import tempfile
import time
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.harness import fingerprint, to_json
from peers.data.masks import begins_document, count_targets, is_target
from peers.data.shards.layout import CHAT_TOKEN_TYPE, Shard, ShardWriter
from peers.data.shards.sampler import PackedSampler
from peers.models.locate import resolve
from tests.lab.consortium.conversations import MEMBERS, write_conversations
from tests.summary import write_summary
from tests.unit.peers.data.packing import pack_corpus

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LENGTHS = (128, 256, 512, 2048)
_SHARDS = 4
_A_SHARD = 250_000


def measure_filling(shards: list[Path], length: int) -> dict[str, Any]:
    """Return the shares of padding and of target tokens in one epoch of sequences of this length."""
    sampler = PackedSampler(shards, 1, length, seed=1)
    batches = sampler.batches()
    padding = 0
    targets = 0
    conversations = 0
    while not sampler.epoch:
        row_1L = next(batches)
        firsts = np.flatnonzero(begins_document(row_1L))
        is_padded = not is_target(row_1L[0, firsts[-1] :]).any()
        padding += int(length + 1 - firsts[-1]) * is_padded
        conversations += len(firsts) - is_padded
        targets += int(count_targets(row_1L))
    capacity = sampler.drawn * (length + 1)
    return {
        "length": length,
        "padding_share": padding / capacity,
        "unpacked_padding_share": 1 - (capacity - padding) / (conversations * (length + 1)),
        "target_share": targets / (sampler.drawn * length),
    }


def measure_index(sizes_C: NDArray[np.int64], folder: Path) -> dict[str, Any]:
    """Return the time and memory for indexing a million conversations with lengths drawn from `sizes_C`."""
    shards = [folder / f"made-up-{number}" for number in range(_SHARDS)]
    random = np.random.default_rng(0)
    for path in shards:
        ends_D = np.cumsum(random.choice(sizes_C, _A_SHARD))
        writer = ShardWriter(path, CHAT_TOKEN_TYPE)
        writer.extend(np.zeros(ends_D[-1], CHAT_TOKEN_TYPE), ends_D)
        writer.close()
    began_s = time.process_time()
    PackedSampler(shards, 1, LENGTHS[-1], seed=1)
    cpu_s = time.process_time() - began_s
    tracemalloc.start()  # it slows Python down
    sampler = PackedSampler(shards, 1, LENGTHS[-1], seed=1)
    kept, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert not sampler.warnings
    return {"conversations": _SHARDS * _A_SHARD, "cpu_s": cpu_s, "kept_bytes": kept, "peak_bytes": peak}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    out = parser.parse_args().out
    machine = fingerprint()
    model = resolve(Path(MODEL), weights=False).folder
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_conversations(folder)
        began_s = time.process_time()
        packed = pack_corpus(folder / MEMBERS[0].name, folder / "packed", "--tokenizer", model)
        cpu_s = time.process_time() - began_s
        shards = [folder / "packed/shard-0-000000"]
        figures = {
            "model": MODEL,
            "packing": {"conversations": packed["conversations"], "tokens": packed["tokens"], "cpu_s": cpu_s},
            "rows": [measure_filling(shards, length) for length in LENGTHS],
            "index": measure_index(np.diff(Shard(shards[0]).ends_D, prepend=0), folder),
        }
    print(to_json(figures))
    write_summary(out, machine, "python -m tests.lab.packing.conversations", figures)


if __name__ == "__main__":
    main()
