"""A script that makes the same computations on the CPU and on a simulated accelerator, and prints both as JSON.

Its argument is the job of a build's training stage, in JSON. `test_worker.py` runs it in a process of its own.
"""

import json
import sys
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from peers.data.tokens import read_tokenizer
from peers.models.loss import loss_for, single_sequence_loss
from peers.models.model import build
from peers.models.packing import within_documents
from peers.models.scoring import bits_per_byte_of_tokens
from peers.privacy.gradients import PerSample
from peers.tools.build.jobs import Done, TrainStage
from peers.tools.build.worker import load, run_job
from tests.unit.peers.models.architectures import EOS, TINY_CONFIGS
from tests.unit.peers.models.operations import loss_and_gradients


def compute_figures(job: TrainStage, device: str) -> dict[str, Any]:
    """Return one number from each kind of computation that could depend on the device."""
    done = train_on(job, device)
    return {
        "final_loss": done.final_loss,
        "bits_per_byte": done.evaluation.languages[0].after,
        "canary_rank": done.evaluation.canaries[0].rank,
        "bits_per_byte_with_tokenizer": score_with_tokenizer(job, device),
        "clipped_gradient": measure_clipped_gradient(job, device),
        "packed_gradient": measure_packed_gradient(device),
    }


def train_on(job: TrainStage, device: str) -> Done:
    """Run the job, and check that its optimizer really stepped on this device."""
    out = Path(job.out, device)
    out.mkdir()
    devices_used: set[str] = set()

    def record_device(optimizer: torch.optim.Optimizer, *_: object) -> None:
        first_parameter = optimizer.param_groups[0]["params"][0]
        devices_used.add(first_parameter.device.type)

    job = msgspec.structs.replace(job, device=device, out=str(out))
    with register_optimizer_step_pre_hook(record_device):
        done = run_job(job, send=lambda _: None, is_asked_to_stop=lambda: False)

    assert devices_used == {device}
    assert isinstance(done, Done)
    return done


def score_with_tokenizer(job: TrainStage, device: str) -> float:
    tokenizer = read_tokenizer(Path(job.base))
    return bits_per_byte_of_tokens(load(job.base, device), tokenizer, boundary=0, text=b"a river", window=4)


def measure_clipped_gradient(job: TrainStage, device: str) -> float:
    """Return the size of a sum of two gradients that are clipped one by one, as differential privacy needs."""
    model = load(job.base, device)
    two_sequences = np.arange(18).reshape(2, 9)
    gradient_N = PerSample(model, single_sequence_loss(model)).clipped_sum(two_sequences, max_norm=0.1)
    return float(np.abs(gradient_N).sum())


def measure_packed_gradient(device: str) -> float:
    """Return the size of a bf16 gradient on sequences of several documents, for a model with grouped heads."""
    config = TINY_CONFIGS["llama"] | {"model_type": "llama", "num_key_value_heads": 1}
    model = build(json.dumps(config)).to(device)
    # Counting up to the end token again and again makes many short documents.
    tokens_BL = torch.arange(600).remainder(EOS + 1).view(2, 300).to(device)
    # With so little memory, the loss is computed in pieces.
    loss_in_pieces = loss_for(model, tokens=tokens_BL.numel(), memory_bytes=1)
    loss = within_documents(model, loss_in_pieces, EOS)
    tensors = loss_and_gradients(loss, model, tokens_BL, torch.bfloat16)
    return sum(float(tensor.norm()) for tensor in tensors.values())


if __name__ == "__main__":
    requested_job = msgspec.json.decode(sys.argv[1], type=TrainStage)
    print(json.dumps({device: compute_figures(requested_job, device) for device in ("cpu", requested_job.device)}))
