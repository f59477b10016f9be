"""Checks that real torchtitan jobs of many meshes exchange weights exactly with a gateway: `make lab NAME=titan`.

The gateway is scripted, and the jobs' losses are compared with those of transformers.
"""

import argparse
import os
import tempfile
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM

from benchmarks.harness import fingerprint
from tests.summary import write_summary
from tests.unit.peers.cluster import rank_server
from tests.unit.peers.cluster.scripted_gateway import (
    BATCH_SIZE,
    SEQUENCE_LENGTH,
    ScriptedGateway,
    StartJob,
    Tensors,
    assert_same_bits,
    job_launcher,
)

PYTHON = Path(__file__).parents[3] / ".cache/titan/bin/python"
HEAD = 16
LLAMA = {"model_type": "llama", "vocab_size": 256, "hidden_size": 64, "intermediate_size": 128, "head_dim": HEAD}
LLAMA |= {"num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "tie_word_embeddings": False}
MOE = LLAMA | {"model_type": "qwen3_moe", "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
MOE |= {"norm_topk_prob": True}
UNEVEN_TIED = {"vocab_size": 257, "intermediate_size": 126, "tie_word_embeddings": True}
INTERLEAVED = "--parallelism.pipeline_parallel_schedule Interleaved1F1B"
CASES = {
    "llama, FSDP": (LLAMA, 2, "--training.local_batch_size 1 --chunked-loss"),
    "llama, FSDP, bfloat16": (LLAMA, 2, "--training.mixed_precision_param bfloat16"),
    "llama, HSDP, uneven, tied": (LLAMA | UNEVEN_TIED, 4, "--parallelism.data_parallel_replicate_degree 2"),
    "llama, FSDP x TP, uneven, tied": (LLAMA | UNEVEN_TIED, 4, "--tp 2 --chunked-loss"),
    "llama, PP": (LLAMA, 2, "--pp 2"),
    "llama, FSDP x interleaved PP": (LLAMA | {"num_hidden_layers": 4}, 4, f"--pp 2 --chunked-loss {INTERLEAVED}"),
    "MoE, FSDP": (MOE, 2, ""),
    "MoE, FSDP x TP, uneven": (MOE | {"vocab_size": 257}, 4, "--tp 2"),
    "MoE, FSDP x TP, uneven, tied": (MOE | UNEVEN_TIED, 4, "--tp 2"),
    "MoE, PP": (MOE, 2, "--pp 2"),
    "MoE, EP": (MOE, 2, "--ep 2"),
    "MoE, FSDP x EP, uneven, tied": (MOE | UNEVEN_TIED, 4, "--ep 2"),
    "MoE, FSDP x EP, more ranks than experts": (MOE | {"num_experts": 2}, 4, "--ep 2"),
    "MoE, HSDP x EP": (MOE, 4, "--ep 2 --parallelism.data_parallel_replicate_degree 2"),
}
RESUME = "--checkpoint.enable"
RESIZED = f"{RESUME} --checkpoint.exclude_from_loading dataloader"
RESTARTS = {
    "first": (2, RESUME),
    "resumed": (2, RESUME),
    "from nothing": (2, ""),
    "resumed after a skip": (2, RESUME),
    "resumed on more ranks": (4, RESIZED),
    "resumed on the first mesh": (2, RESIZED),
    "from nothing, as a pipeline": (2, "--pp 2"),
}
TOKENS = list(b"The quick brown fox jumps over the lazy dog."[: SEQUENCE_LENGTH + 1])


def _losses(model: Any, tokens: list[int]) -> Tensor:
    logits = model(torch.tensor([tokens[:-1]])).logits[0].detach()
    return torch.nn.functional.cross_entropy(logits, torch.tensor(tokens[1:]), reduction="none").double()


def _compare(gateway: ScriptedGateway, model: Any, weights: Tensors) -> dict[str, float]:
    """Differences from the losses of transformers in nats, also with the other order of RoPE's pairs."""
    expected = _losses(model, TOKENS)
    apart = torch.tensor(gateway.ask("score", tokens=TOKENS)["losses"]) - expected
    right = {name: tensor for name, tensor in weights.items() if "q_proj" in name or "k_proj" in name}
    gateway.send("set", {name: w.view(-1, 2, HEAD // 2, 64).transpose(1, 2).flatten(0, 2) for name, w in right.items()})
    wrong = torch.tensor(gateway.ask("score", tokens=TOKENS)["losses"]) - expected
    gateway.send("set", right)
    figures = {"loss": expected.mean(), "token_deviation": expected.std()}
    figures |= {"loss_difference": apart.mean().abs(), "median_token_difference": apart.abs().median()}
    figures |= {"wrong_order_loss_difference": wrong.mean().abs()}
    figures |= {"wrong_order_median_token_difference": wrong.abs().median()}
    return {name: float(f"{value:.4g}") for name, value in figures.items()}


def _case(start: StartJob, folder: Path, config: dict[str, Any], ranks: int, options: str) -> dict[str, Any]:
    """Check one mesh: exact transfers of weights, the losses of transformers, and steps that scoring leaves alone."""
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config))
    model.save_pretrained(folder / "model")
    weights = {name: tensor.clone() for name, tensor in load_file(folder / "model/model.safetensors").items()}
    (folder / "text.txt").write_bytes(bytes(TOKENS) * 2)  # one window to train on, and the same as held-out text
    gateway = start(ranks, folder, folder, "--validator.enable", *options.split())
    if "bfloat16" in options:
        bar = 1e-2
    elif config["model_type"] == "llama":
        bar = 1e-5
    else:
        bar = 1e-3

    gateway.assert_exact_transfers(weights)
    new = _compare(gateway, model, weights)
    loss = _losses(model, TOKENS).mean()
    assert abs(torch.tensor(gateway.ask("score", tokens=None)["losses"]).mean() - loss) <= bar
    short = torch.tensor(gateway.ask("score", tokens=TOKENS[:20])["losses"])
    assert abs((short - _losses(model, TOKENS[:20])).mean()) <= bar
    assert "--training.seq_len" in gateway.ask_for_error("score", tokens=TOKENS * 2)

    # A rate of zero must beat the scheduler's. An expert bias that moved would change the second loss.
    first = gateway.train(0.0)
    second = gateway.train(0.0)
    assert second["tokens"] == 2 * BATCH_SIZE * SEQUENCE_LENGTH, (first, second)
    assert second["loss"] == first["loss"], (first, second)
    assert abs(first["loss"] - loss) <= bar, (first, loss)
    assert_same_bits(gateway.fetch(weights), weights)

    # Steps must give the same bits with and without scores between them.
    ends = []
    for scores in ((), (TOKENS[::-1], None)):
        gateway.send("set", weights)
        gateway.ask("reset")
        gateway.train(3e-3, 3e-3)
        for tokens in scores:
            gateway.ask("score", tokens=tokens)
        gateway.train(3e-3)
        ends.append(gateway.fetch(weights))
    assert_same_bits(*ends)
    save_file(ends[0], folder / "model/model.safetensors")
    trained = _compare(gateway, AutoModelForCausalLM.from_pretrained(folder / "model"), ends[0])
    assert max(new["loss_difference"], trained["loss_difference"]) <= bar, (new, trained)
    assert trained["loss"] < new["loss"] - 0.3, (new, trained)
    gateway.ask("stop", error=None)
    gateway.wait_for(lambda: gateway.status["ended"])
    about = {"ranks": ranks, "options": options, "precision": first["precision"], "is_bit_exact": True, "bar": bar}
    return about | {"untrained": new, "after_3_steps": trained}


def _restarts(start: StartJob, root: Path) -> dict[str, Any]:
    """Each job makes five steps with torchtitan's loader, saves a checkpoint after every second one, and is killed."""
    text = root / "text"
    text.mkdir(parents=True)
    (text / "train.txt").write_text("".join(f"{number:0{SEQUENCE_LENGTH + 1}}\n" for number in range(1000)))
    position = []
    trained = list[str]()
    for name, (ranks, options) in RESTARTS.items():
        folder = root / name
        AutoConfig.for_model(**LLAMA).save_pretrained(folder / "model")
        saving = "--dump_folder", root, "--checkpoint.interval", 2
        gateway = start(ranks, folder, text, "--own-loader", *saving, *options.split())
        weights = AutoModelForCausalLM.from_config(AutoConfig.for_model(**LLAMA)).state_dict()
        gateway.ask("check", shapes={name: tensor.shape for name, tensor in weights.items()}, position=position)
        position = gateway.train(*[1e-3] * 5)["position"]
        trained += set((folder / "trained").read_text().split())  # the stages of a pipeline note the same ones
        assert ("Training starts at step 1\n" in (folder / "log").read_text()) == ("resumed" not in name)
    assert sorted(map(int, trained)) == [
        first + n for first in (0, 500) for n in range(5 * BATCH_SIZE * len(RESTARTS) // 2)
    ]
    return {"jobs": list(RESTARTS), "sequences": len(trained), "repeated": len(trained) - len(set(trained))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--case", action="append", choices=CASES)
    options = parser.parse_args()
    machine = fingerprint()
    results = dict[str, Any]()
    os.environ |= {"HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1"}
    server_command = [str(PYTHON), rank_server.__file__]
    with tempfile.TemporaryDirectory() as scratch, job_launcher("tests/lab/titan/job.py", server_command) as start:
        restarts = _restarts(start, Path(scratch, "restarts"))
        for number, name in enumerate(options.case or CASES):
            results[name] = _case(start, Path(scratch, str(number)), *CASES[name])
            print(name, results[name], flush=True)
    write_summary(
        options.out, machine, "make lab NAME=titan", {"torchtitan": "0.3.0", "cases": results, "restarts": restarts}
    )


if __name__ == "__main__":
    main()
