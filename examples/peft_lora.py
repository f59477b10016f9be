"""A peft loop that trains the LoRA adapter of an adapter run. Four lines differ from training alone: (1) to (4).

Found the run with `tapestry found --adopt MODEL --lora 16`. Then start the loop as the trainer of a peer:

    tapestry join INVITE --data text/ --trainer "python examples/peft_lora.py --text text/ --nf4"

The peer fetches and checks the frozen weights. Built-in trainers can take part in the same run, in bf16 or NF4.
The script's output goes to `trainer/output.log` in the peer's state folder.
"""

import argparse
import os
from pathlib import Path

import torch
from peft import get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

import swarm


def main() -> None:
    options = read_options()
    device = "cuda" if torch.cuda.is_available() else "cpu"
    nf4 = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16)
    with swarm.join() as run:  # (1) new: takes the place that the peer has kept for this script
        base = AutoModelForCausalLM.from_pretrained(
            swarm.frozen_folder(run),  # (2) new: or a copy of your own, which run.wrap compares with the charter's
            dtype=torch.bfloat16,
            device_map=device,
            quantization_config=nf4 if options.nf4 else None,
        )
        model = get_peft_model(base, swarm.lora_config(run)).train()  # (3) new: the charter's rank, alpha and targets
        training = run.charter.training
        tokens_WL = windows(options.text, run.model_files(), training.sequence_length)
        adamw = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=training.inner_lr)
        optimizer = run.wrap(model, adamw)  # (4) new: loads the shared adapter, and takes part in rounds

        while not optimizer.is_finished:
            trained_for = optimizer.round
            tokens_BL = tokens_WL[torch.randint(len(tokens_WL), (training.batch_size,))].to(device)
            loss = model(input_ids=tokens_BL, labels=tokens_BL).loss
            loss.backward()
            optimizer.report(tokens=tokens_BL.numel(), loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()
            if optimizer.round != trained_for:
                print(f"round {trained_for}: loss {loss.item():.4f}", flush=True)

    scratch = Path(os.environ.get("TAPESTRY_SCRATCH", "."))  # where a sandboxed script can keep its results
    model.save_pretrained(scratch / "shared-base")  # where the peer takes the result from
    print(f"adapter of round {optimizer.final_round}")


def windows(folder: Path, tokenizer: Path, length: int) -> torch.Tensor:
    """The tokens of all .txt files in a folder: int64 [W, L]."""
    text = "\n".join(path.read_text(encoding="utf-8") for path in sorted(folder.rglob("*.txt")))
    ids = AutoTokenizer.from_pretrained(tokenizer).encode(text)
    if len(ids) < length:
        raise SystemExit(f"the .txt files in {folder} have {len(ids)} tokens, and a sequence needs {length}")
    return torch.tensor(ids[: len(ids) // length * length]).view(-1, length)


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a LoRA adapter together with others.")
    parser.add_argument("--text", required=True, type=Path, help="folder of .txt files: the peer's data folder")
    parser.add_argument("--nf4", action="store_true", help="hold the frozen weights in 4 bits (QLoRA)")
    return parser.parse_args()


if __name__ == "__main__":
    main()
