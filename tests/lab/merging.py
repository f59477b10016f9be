"""Measures the merge of an adapter: its peak memory, and the loss that rounding costs: `make lab NAME=merging`.

Memory: a new process merges a llama with the widths of Llama 3 8B and fewer layers. Its weights are zeros.
Rounding: SmolLM2's adapter learns conversations from Debian's manuals, and is merged to bfloat16 on the way.
"""

import argparse
import json
import random
import re
import struct
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace

from benchmarks.harness import fingerprint
from peers.data.chat import ChatTemplate, ConversationTally, conversations
from peers.data.masks import count_targets, mask_prompts, sequence_of
from peers.founding.hyperparameters import peak_learning_rate
from peers.models.checkpoint import adopt
from peers.models.locate import resolve
from peers.models.lora.adapter import add_adapter, targets_in
from peers.models.lora.adapter_folder import build_hollow_model
from peers.models.lora.frozen import load_frozen
from peers.models.lora.merge import save_merged
from peers.models.lora.options import Lora
from peers.models.loss import single_sequence_loss
from peers.models.model import vector_parameters
from swarm.charter.manifest import Nesterov, Reduce
from swarm.charter.model import Adapter, Model
from swarm.vector.flatten import elements, gather, schema, schema_digest
from tests.lab.consortium.conversations import write_conversations
from tests.summary import write_summary
from tests.unit.peers.tools.export.adopted_run import make_model_table

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LORA = Lora(16)
LLAMA_8B = {
    "model_type": "llama",
    "vocab_size": 128_256,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
}
LAYERS = (2, 8)
STEPS = (4, 40)
BATCH = 2
HELD_OUT = 24
LONGEST = 128


def _write_zeros(layers: int, folder: Path) -> Model:
    """Write a checkpoint of zeros as one sparse file, and return the charter's table for it with an adapter."""
    config = json.dumps(LLAMA_8B | {"num_hidden_layers": layers})
    model = Model(config_json=config, parameters=0, schema_digest="", state_digest="", dtype="bfloat16")
    hollow_model = build_hollow_model(model)
    header = dict[str, object]()
    end = 0
    for name, parameter in hollow_model.state_dict().items():
        start = end
        end += 2 * parameter.numel()
        header[name] = {"dtype": "BF16", "shape": parameter.shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    with (folder / "model.safetensors").open("wb") as file:
        file.truncate(file.write(struct.pack("<Q", len(text)) + text) + end)
    adapter = Adapter(rank=LORA.rank, alpha=LORA.alpha, targets=targets_in(hollow_model), frozen_parameters=end // 2)
    add_adapter(hollow_model, adapter)
    shapes = schema(vector_parameters(hollow_model).items())
    return replace(model, adapter=adapter, parameters=elements(shapes), schema_digest=schema_digest(shapes))


def _peak(layers: int) -> dict[str, Any]:
    """Merge an adapter into a model with this many layers, and return this process's peak memory."""
    with tempfile.TemporaryDirectory() as scratch:
        model = _write_zeros(layers, Path(scratch))
        began_s = time.process_time()
        base_N = np.full(model.parameters, 0.01, np.float32)
        save_merged(model, base_N, Path(scratch), None, Path(scratch, "merged"), "bfloat16")
        cpu_s = time.process_time() - began_s
    # Unlike ru_maxrss, this peak does not begin at the size of the parent.
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    parameters = model.adapter.frozen_parameters
    return {"layers": layers, "parameters": parameters, "peak_bytes": 1024 * int(peak_kib), "cpu_s": round(cpu_s, 1)}


def _rows(files: list[Path], template: ChatTemplate, count: int) -> list[torch.Tensor]:
    """Return `count` conversations from all files, each as a batch [1, L+1]."""
    all_conversations: list[Any] = []
    for path in files:
        with path.open("rb") as file:
            all_conversations += conversations(file, path.name)
    random.Random(0).shuffle(all_conversations)
    candidates = [
        template.encode(conversation, LONGEST, ConversationTally()) for conversation in all_conversations[: 2 * count]
    ]
    encoded = [candidate for candidate in candidates if candidate][:count]
    sequences = [sequence_of([mask_prompts(chat.ids, chat.is_target)], len(chat.ids) - 1) for chat in encoded]
    return [torch.from_numpy(sequence)[None] for sequence in sequences]


@torch.no_grad()
def _loss(model: Any, rows: list[torch.Tensor]) -> float:
    loss = single_sequence_loss(model.eval())
    weights = [int(count_targets(row)) for row in rows]
    return float(np.average([float(loss(model, row)) for row in rows], weights=weights))


def _rounding(scratch: Path, text: Path) -> dict[str, Any]:
    """Train an adapter, and compare its held-out loss with that of the merged model after each of `STEPS`."""
    frozen = resolve(MODEL).folder
    adopted = adopt(frozen, Nesterov(momentum=0.0), Reduce(), LORA)
    template = ChatTemplate(frozen)
    model = make_model_table(adopted)
    trained = adopted.adapted
    base_N = adopted.state.base.copy()
    rows = _rows(sorted(text.glob("*/*.jsonl")), template, BATCH * STEPS[-1])
    held_out = _rows(sorted(text.glob("held-out/*/*.jsonl")), template, HELD_OUT)
    optimizer = torch.optim.AdamW(vector_parameters(trained).values(), lr=peak_learning_rate(model), weight_decay=0)
    loss = single_sequence_loss(trained)
    before = _loss(trained, held_out)
    points = list[dict[str, Any]]()
    for step in range(1, STEPS[-1] + 1):
        for row in rows[(step - 1) * BATCH : step * BATCH]:
            (loss(trained.train(), row) / BATCH).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step in STEPS:
            gather(vector_parameters(trained), base_N)
            save_merged(model, base_N, frozen, None, scratch / str(step), "bfloat16")
            merged = _loss(load_frozen(scratch / str(step)), held_out)
            points.append({"steps": step, "adapter": _loss(trained, held_out), "merged": merged})
    targets = sum(int(count_targets(row)) for row in held_out)
    return {"model": MODEL, "rank": LORA.rank, "batch": BATCH, "targets": targets, "frozen": before, "points": points}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--text", type=Path, help="conversations that tests.lab.consortium has written")
    options = parser.parse_args()
    machine = fingerprint()
    with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool:
        peaks = list(pool.map(_peak, LAYERS))
    print(peaks, flush=True)
    with tempfile.TemporaryDirectory() as scratch:
        if options.text is None:
            write_conversations(Path(scratch, "text"))
        rounding = _rounding(Path(scratch), options.text or Path(scratch, "text"))
    print(rounding)
    options.out.parent.mkdir(parents=True, exist_ok=True)
    write_summary(options.out, machine, "make lab NAME=merging", {"peaks": peaks, "rounding": rounding})


if __name__ == "__main__":
    main()
