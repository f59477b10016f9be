"""A site's training script: a reranker with a shared LoRA adapter, a local head, and a secret local parameter.

    python reranker_loop.py MODEL_FOLDER GRADES SECRET_FILE

The head sorts passages into GRADES classes, so its shape differs between sites. The task is to tell how many of a
query's words a passage has. The script prints a digest of its head after `run.wrap`, and again at its end.
"""

import hashlib
import os
import random
import sys
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import swarm

WORDS = ("river", "court", "fever", "engine", "violin", "wheat", "glacier", "treaty", "copper", "sparrow")
BATCH_SIZE = 4


def make_model(folder: Path | str, grades: int) -> Any:
    """Return the frozen reranker with an adapter, and with a new head that peft trains as a `modules_to_save`."""
    reranker = AutoModelForSequenceClassification.from_pretrained(
        folder, num_labels=grades, ignore_mismatched_sizes=True
    )
    return get_peft_model(reranker, LoraConfig(r=4, target_modules=["query", "value"], task_type="SEQ_CLS"))


def draw_batch(tokenizer: Any, grades: int) -> dict[str, Tensor]:
    labels = [random.randrange(grades) for _ in range(BATCH_SIZE)]
    queries: list[str] = []
    passages: list[str] = []
    for common_words in labels:
        words = random.sample(WORDS, len(WORDS))
        query_words = grades - 1
        queries.append(" ".join(words[:query_words]))
        passages.append(" ".join(words[query_words - common_words :][:query_words]))
    return {**tokenizer(queries, passages, padding=True, return_tensors="pt"), "labels": torch.tensor(labels)}


def head_digest(model: nn.Module) -> str:
    head = [tensor for name, tensor in model.named_parameters() if "classifier" in name and tensor.requires_grad]
    return hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in head)).hexdigest()


def main(folder: str, grades: int, secret_file: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = make_model(folder, grades).train()
    # No loss depends on this parameter, so it keeps the bytes of the secret.
    model.canary = nn.Parameter(torch.frombuffer(bytearray(secret_file.read_bytes()), dtype=torch.float32))

    with swarm.join() as run:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        optimizer = run.wrap(model, torch.optim.AdamW(trained, lr=1e-3), local=["classifier", "canary"])
        print("head at the start", head_digest(model), flush=True)
        while not optimizer.is_finished:
            loss = model(**draw_batch(tokenizer, grades)).loss
            loss.backward()
            optimizer.report(tokens=BATCH_SIZE, loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()

    print("head at the end", head_digest(model), flush=True)
    model.save_pretrained(Path(os.environ["TAPESTRY_SCRATCH"], "shared-base"))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
