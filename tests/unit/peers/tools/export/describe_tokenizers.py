"""A script that prints as JSON what the installed transformers makes of the model folders in its arguments.

It imports nothing of this project, so that it also runs in an environment with transformers 4.
"""

import json
import sys
from pathlib import Path
from typing import Any

from transformers import AutoConfig, AutoTokenizer

TEXTS = [
    "what is the answer?",
    " der Flu\u00df  tr\u00e4gt 2027 Steine .\n\n\u4e2d\U0001f642",
    "a<|end|>b <s> c<|im_end|>",
]
TURNS = [{"role": role, "content": text} for role, text in zip(("user", "assistant", "user"), TEXTS, strict=True)]


def describe(folder: Path) -> dict[str, Any]:
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    inputs = [dict(tokenizer(text)) for text in TEXTS]
    description = {
        "inputs": inputs,
        "decoded": [tokenizer.decode(entry["input_ids"], skip_special_tokens=True) for entry in inputs],
        "special": [tokenizer.bos_token_id, tokenizer.eos_token_id, tokenizer.pad_token_id],
    }
    if tokenizer.chat_template:
        description["prompt"] = tokenizer.apply_chat_template(TURNS, add_generation_prompt=True, tokenize=False)
        description["prompt_ids"] = tokenizer.apply_chat_template(TURNS, return_dict=True)["input_ids"]
    if (folder / "config.json").exists():
        config = AutoConfig.from_pretrained(folder)
        is_version_5 = hasattr(config, "standardize_rope_params")
        if is_version_5:
            description["rope_theta"] = config.rope_parameters["rope_theta"]
        else:
            description["rope_theta"] = config.rope_theta
    return description


if __name__ == "__main__":
    print(json.dumps({argument: describe(Path(argument)) for argument in sys.argv[1:]}))
