"""The rival: a plain script that loads a model from its folder, makes one step, and prints the Unix time.

python bare.py FOLDER TEXT BATCH_SIZE SEQUENCE_LENGTH
"""

import sys
import time
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

_MAX_CHARACTERS_PER_TOKEN = 8


def main(folder: str, text_file: Path, batch_size: int, sequence_length: int) -> None:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-5)

    tokens = batch_size * sequence_length
    text = text_file.read_text(encoding="utf-8")[: _MAX_CHARACTERS_PER_TOKEN * tokens]
    tokens_BL = torch.tensor(tokenizer(text).input_ids[:tokens]).view(batch_size, sequence_length)
    model(input_ids=tokens_BL, labels=tokens_BL).loss.backward()
    optimizer.step()
    print(time.time())


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
