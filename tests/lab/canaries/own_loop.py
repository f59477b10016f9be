"""A member's own training script, with secrets in a local parameter and in the name of a metric.

python own_loop.py SETTINGS_FILE TEXT_FILE
"""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers import AutoConfig, AutoModelForCausalLM

import swarm


def main(settings: dict[str, Any], text: bytes) -> None:
    model: Any = AutoModelForCausalLM.from_config(AutoConfig.for_model(**settings["model"]))
    # No loss depends on this parameter, so it keeps the bytes of the secret.
    model.canary = nn.Parameter(torch.frombuffer(bytearray(settings["parameter"].encode()), dtype=torch.float32))
    length = settings["sequence_length"]
    sequences_SL = torch.tensor(list(text)).unfold(0, length, length)

    def loss_of(tokens_BL: Tensor) -> Tensor:
        return model(input_ids=tokens_BL, labels=tokens_BL).loss

    def evaluate(_: nn.Module) -> dict[str, list[float]]:
        losses = [loss_of(tokens_L[None]).item() for tokens_L in sequences_SL[:4]]
        return {settings["permitted_metric"]: losses[:2], settings["forbidden_metric"]: losses[2:]}

    with swarm.join() as run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=4e-4), local=["canary"])
        optimizer.add_metrics(evaluate, every=2)
        while not optimizer.is_finished:
            tokens_BL = sequences_SL[torch.randint(len(sequences_SL), (settings["batch_size"],))]
            loss = loss_of(tokens_BL)
            loss.backward()
            optimizer.report(tokens=tokens_BL.numel(), loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_bytes()), Path(sys.argv[2]).read_bytes())
