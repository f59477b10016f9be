"""Run with a stage's job on a simulated card: prints what the card and the CPU compute, as JSON."""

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


def figures(job: TrainStage, kind: str) -> dict[str, Any]:
    out = Path(job.out, kind)
    out.mkdir()
    stepped_on: set[str] = set()
    with register_optimizer_step_pre_hook(lambda it, *_: stepped_on.add(it.param_groups[0]["params"][0].device.type)):
        done = run_job(msgspec.structs.replace(job, device=kind, out=str(out)), lambda _: None, lambda: False)
    assert stepped_on == {kind}
    assert isinstance(done, Done)
    private = load(job.base, kind)
    return {
        "build": done.final_loss,
        "bytes": done.evaluation.languages[0].after,
        "canary": done.evaluation.canaries[0].rank,
        "tokens": bits_per_byte_of_tokens(load(job.base, kind), read_tokenizer(Path(job.base)), 0, b"a river", 4),
        "private": float(
            np.abs(
                PerSample(private, single_sequence_loss(private)).clipped_sum(np.arange(18).reshape(2, 9), 0.1)
            ).sum()
        ),
        "packed": packed_step(kind),
    }


def packed_step(kind: str) -> float:
    """The size of the gradient of a model with grouped heads, in bf16, inside documents and in pieces."""
    config = TINY_CONFIGS["llama"] | {"model_type": "llama", "num_key_value_heads": 1}
    model = build(json.dumps(config)).to(kind)
    tokens_BL = torch.arange(600).remainder(EOS + 1).view(2, 300).to(kind)
    loss = within_documents(model, loss_for(model, 600, memory_bytes=1), EOS)
    return sum(float(each.norm()) for each in loss_and_gradients(loss, model, tokens_BL, torch.bfloat16).values())


if __name__ == "__main__":
    job = msgspec.json.decode(sys.argv[1], type=TrainStage)
    found: dict[str, Any] = {kind: figures(job, kind) for kind in ("cpu", job.device)}
    print(json.dumps(found))
