"""A peft model in a process of its own: under a `Trainer`, or on the ranks of torchrun. Prints its adapter's digest.

python peft_loop.py trainer|ddp|fsdp ADDRESS STATE ROUNDS [MODEL]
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


def main(kind: str, address: str, state: str, rounds: str, own: str = "") -> None:
    if kind != "trainer":
        dist.init_process_group("gloo")
    tokens_L = torch.arange(16)
    listen = ["/ip4/127.0.0.1/tcp/0"]
    with swarm.join(bootstrap=address, state=state, listen=listen, jurisdiction="DE", max_rounds=int(rounds)) as run:
        base = AutoModelForCausalLM.from_pretrained(own or frozen_folder(run), dtype=torch.bfloat16)
        model = get_peft_model(base, lora_config(run), "mine")
        if kind == "trainer":
            arguments = TrainingArguments(f"{state}-hf", max_steps=10**6, save_strategy="no", report_to="none")
            rows = [{"input_ids": tokens_L, "labels": tokens_L}] * 64
            Trainer(model, arguments, train_dataset=rows, callbacks=[TapestryCallback(run)]).train()
        else:
            together = fully_shard(model) if kind == "fsdp" else torch.nn.parallel.DistributedDataParallel(model)
            stepped = together if kind == "fsdp" else torch.compile(together, backend="eager")
            optimizer = run.wrap(stepped, torch.optim.AdamW(model.parameters()))
            while not optimizer.is_finished:
                stepped(input_ids=tokens_L[None], labels=tokens_L[None]).loss.backward()
                optimizer.report(tokens=len(tokens_L), loss=0.0)
                optimizer.step()
                optimizer.zero_grad()
    factors = [each.detach() for name, each in sorted(model.named_parameters()) if "lora_" in name]
    vector_N = torch.cat([(each.full_tensor() if kind == "fsdp" else each).flatten() for each in factors])
    print(hashlib.sha256(vector_N.numpy()).hexdigest())


if __name__ == "__main__":
    main(*sys.argv[1:])
