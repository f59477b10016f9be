"""A script that trains a peft model in a run, and prints the digest of its final adapter.

    python peft_loop.py trainer|ddp|fsdp ADDRESS STATE ROUNDS [MODEL]

With `trainer` it uses the `Trainer` of transformers, and otherwise it is one rank of torchrun. Without the folder
MODEL, it gets the frozen weights from the run.
"""

import hashlib
import sys

import torch
import torch.distributed as dist
from peft import get_peft_model
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

import swarm
from peers.hugging_face import TapestryCallback, frozen_folder, lora_config


def main(kind: str, address: str, state: str, rounds: str, model_folder: str = "") -> None:
    if kind != "trainer":
        dist.init_process_group("gloo")
    tokens_L = torch.arange(16)
    listen = ["/ip4/127.0.0.1/tcp/0"]

    with swarm.join(bootstrap=address, state=state, listen=listen, jurisdiction="DE", max_rounds=int(rounds)) as run:
        base = AutoModelForCausalLM.from_pretrained(model_folder or frozen_folder(run), dtype=torch.bfloat16)
        model = get_peft_model(base, lora_config(run), adapter_name="mine")
        if kind == "trainer":
            arguments = TrainingArguments(f"{state}-hf", max_steps=10**6, save_strategy="no", report_to="none")
            rows = [{"input_ids": tokens_L, "labels": tokens_L}] * 64
            Trainer(model, arguments, train_dataset=rows, callbacks=[TapestryCallback(run)]).train()
        else:
            if kind == "fsdp":
                parallel_model = fully_shard(model)
            else:
                parallel_model = torch.compile(torch.nn.parallel.DistributedDataParallel(model), backend="eager")
            optimizer = run.wrap(parallel_model, torch.optim.AdamW(model.parameters()))
            while not optimizer.is_finished:
                parallel_model(input_ids=tokens_L[None], labels=tokens_L[None]).loss.backward()
                optimizer.report(tokens=len(tokens_L), loss=0.0)
                optimizer.step()
                optimizer.zero_grad()

    factors = [parameter.detach() for name, parameter in sorted(model.named_parameters()) if "lora_" in name]
    if kind == "fsdp":
        factors = [factor.full_tensor() for factor in factors]
    adapter_N = torch.cat([factor.flatten() for factor in factors])
    print(hashlib.sha256(adapter_N.numpy()).hexdigest())


if __name__ == "__main__":
    main(*sys.argv[1:])
