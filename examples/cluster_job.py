"""A cluster's job in plain PyTorch: a Llama or Qwen 3 with FSDP and tensor parallelism, on one host or several.

    tapestry join INVITE --cluster DIR --data text                # on a host with internet
    torchrun --nnodes 2 --nproc-per-node 8 --rdzv-backend c10d --rdzv-endpoint HOST \\
        examples/cluster_job.py DIR --config DIR/model/config.json --text text --tp 2

It needs Python 3.14, torch, transformers and a copy of `peers/cluster/` beside it, but neither Tapestry nor internet.
Lines marked (1) to (3) differ from training alone. Every rank reads all .txt and .md files of the text into memory.

Shapes: B sequences of L tokens, a vocabulary of V; a matrix of R rows and C columns, R <= C.
"""

import argparse
import math
import os
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from tokenizers import Tokenizer
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, SequenceParallel, parallelize_module
from transformers import AutoConfig, AutoModelForCausalLM

sys.path.append(str(Path(__file__).resolve().parent.with_name("peers")))  # in a clone of Tapestry, no copy is needed
from cluster.job import Engine, Gateway, GatewayError, await_gateway

HELD_OUT_SEQUENCES = 16


def main() -> None:
    options = read_options()
    about = await_gateway(options.folder)
    length, recipe = options.sequence_length or about["sequence_length"], about["recipe"]
    text, held = read_tokens(options.text, options.folder / "model"), HELD_OUT_SEQUENCES * (length + 1)
    if len(text) < 2 * held:
        sys.exit(f"the .txt and .md files in {options.text} have {len(text)} tokens, and the job needs {2 * held}")
    windows, held_out = text[:-held].unfold(0, length + 1, 1), text[-held:].view(-1, length + 1)

    device, precision = "cpu", "float32"
    if torch.cuda.is_available():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        device, precision = "cuda", "bfloat16"
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    replicas = dist.get_world_size() // options.tp
    mesh = init_device_mesh(device, (replicas, options.tp), mesh_dim_names=("dp", "tp"))
    model = make_model(options.config, mesh, getattr(torch, precision))
    optimizers = make_optimizers(model, recipe)
    own_batch = math.ceil((options.batch_size or about["batch_size"]) / replicas)
    # Each start draws other batches. The ranks of one tensor-parallel group must draw the same.
    dist.broadcast(seed := torch.tensor(torch.seed() % 2**31, device=device), 0)
    draws = torch.Generator().manual_seed(int(seed) + mesh["dp"].get_local_rank())

    def losses(tokens_BL: Tensor) -> Tensor:
        tokens_BL = tokens_BL.to(device, torch.long)
        logits_BLV = model(tokens_BL[:, :-1], use_cache=False).logits.float()
        return nn.functional.cross_entropy(logits_BLV.flatten(0, 1), tokens_BL[:, 1:].flatten(), reduction="none")

    def held_out_losses() -> Tensor:
        return torch.cat([losses(each) for each in held_out.split(own_batch)]).view(-1, length).mean(1)

    engine = Engine(
        model, optimizers, token_losses=lambda row: losses(row[None]), held_out=held_out_losses, precision=precision
    )
    with Gateway(options.folder, engine) as gateway:  # (1) new: the job shows up in the gateway's folder
        while gateway.next_step():  # (2) new: trades weights, and sets the learning rate
            loss = losses(windows[torch.randint(len(windows), (own_batch,), generator=draws)]).mean()
            loss.backward()
            if recipe["max_grad_norm"]:
                clip(model, recipe["max_grad_norm"])
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
            dist.all_reduce(mean := loss.detach() / dist.get_world_size())
            gateway.count_step(replicas * own_batch * length, mean.item())  # (3) new: each token counts once
    dist.destroy_process_group()


def read_options() -> argparse.Namespace:
    def positive(text: str) -> int:
        if int(text) < 1:
            raise ValueError
        return int(text)

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the gateway's folder")
    parser.add_argument("--config", type=Path, required=True, help="the model's config.json")
    parser.add_argument("--text", type=Path, required=True, help="a folder of .txt and .md files")
    parser.add_argument("--tp", type=positive, default=1, help="ranks of a tensor-parallel group")
    parser.add_argument("--batch-size", type=positive, help="sequences of the whole job's step; by default the run's")
    parser.add_argument("--sequence-length", type=positive, help="by default the run's")
    options = parser.parse_args()
    if "WORLD_SIZE" not in os.environ or int(os.environ["WORLD_SIZE"]) % options.tp:
        parser.error("start it with torchrun, on a number of ranks that --tp divides")
    return options


def read_tokens(folder: Path, model_folder: Path) -> Tensor:
    """All text, in the tokens of the run's tokenizer. A run without one trains on bytes."""
    text = b"".join(path.read_bytes() for path in sorted(folder.rglob("*")) if path.suffix in (".txt", ".md"))
    if (path := model_folder / "tokenizer.json").exists():
        tokenizer = Tokenizer.from_file(str(path))
        tokenizer.no_truncation()
        return torch.tensor(tokenizer.encode(text.decode(errors="replace")).ids)
    return torch.frombuffer(bytearray(text), dtype=torch.uint8) if text else torch.empty(0)


def make_model(path: Path, mesh: DeviceMesh, dtype: torch.dtype) -> Any:
    """A sharded model in float32 that computes in `dtype`. Its weights are not initialised: the gateway sets them."""
    config, tp = AutoConfig.from_pretrained(path), mesh["tp"].size()
    if config.model_type not in ("llama", "qwen3"):
        sys.exit(f"this example builds a llama or qwen3, and {path} describes a {config.model_type}: adapt make_model")
    if config.num_key_value_heads % tp or config.intermediate_size % tp:
        sys.exit(f"--tp must divide num_key_value_heads and intermediate_size in {path}")
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config).float()
    plan = {name: ColwiseParallel() for name in ("self_attn.[qkv]_proj", "mlp.gate_proj", "mlp.up_proj")}
    plan |= {name: RowwiseParallel() for name in ("self_attn.o_proj", "mlp.down_proj")}
    if config.model_type == "qwen3":  # each rank norms only its own heads, so the norms' gradients must be summed
        plan["self_attn.[qk]_norm"] = SequenceParallel(sequence_dim=2, use_local_output=True)
    policy = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
    for layer in model.model.layers:
        if tp > 1:
            parallelize_module(layer, mesh["tp"], plan)
        fully_shard(layer, mesh=mesh["dp"], mp_policy=policy)
    fully_shard(model, mesh=mesh["dp"], mp_policy=policy)
    model.to_empty(device=mesh.device_type)
    model.model.rotary_emb = type(model.model.rotary_emb)(config).to(mesh.device_type)  # no checkpoint has its buffers
    return model


def make_optimizers(model: nn.Module, recipe: dict[str, Any]) -> list[torch.optim.Optimizer]:
    """Those of the run's recipe, for which its learning rate was chosen."""
    decay, kinds = recipe["weight_decay"], defaultdict(list)
    for name, each in model.named_parameters():
        kinds["vectors" if each.ndim < 2 else recipe["optimizer"] if ".layers." in name else "adamw"].append(each)
    vectors = {"params": kinds["vectors"], "weight_decay": decay if recipe["decays_vectors"] else 0.0}
    betas = recipe["beta1"], recipe["beta2"]
    adamw = torch.optim.AdamW([{"params": kinds["adamw"]}, vectors], betas=betas, weight_decay=decay)
    if not kinds["muon"]:
        return [adamw]
    return [adamw, Muon(kinds["muon"], {"weight_decay": decay, "momentum": recipe["muon_momentum"]})]


class Muon(torch.optim.Optimizer):
    """The steps of `torch.optim.Muon` with `match_rms_adamw`. It gathers a matrix once, and not for every product."""

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        for each in group["params"]:
            momentum = self.state[each].setdefault("momentum_buffer", torch.zeros_like(each))
            momentum.lerp_(each.grad, 1 - group["momentum"])
            whole, is_tall = each.grad.lerp(momentum, group["momentum"]).full_tensor(), each.shape[0] > each.shape[1]
            x_RC = (whole.T if is_tall else whole) / whole.norm().clamp(min=1e-7)
            with torch.autocast("cuda", torch.bfloat16, enabled=whole.is_cuda):
                for _ in range(5):  # Newton-Schulz iterations take the singular values to about 1
                    gram_RR = x_RC @ x_RC.T
                    x_RC = 3.4445 * x_RC + (2.0315 * gram_RR @ gram_RR - 4.7750 * gram_RR) @ x_RC
            own = distribute_tensor(x_RC.T if is_tall else x_RC, each.device_mesh, each.placements, src_data_rank=None)
            shard = each.to_local().mul_(1 - group["lr"] * group["weight_decay"])
            shard.sub_(own.to_local(), alpha=group["lr"] * 0.2 * math.sqrt(max(each.shape)))


def clip(model: nn.Module, max_norm: float) -> None:
    """Like `clip_grad_norm_`, which fails if only some parameters are tensor-parallel."""
    by_mesh = defaultdict(list)
    for each in model.parameters():
        by_mesh[each.device_mesh].append(each.grad)
    norm = torch.stack([nn.utils.get_total_norm(gradients).full_tensor() for gradients in by_mesh.values()]).norm()
    factor = (max_norm / (norm + 1e-6)).clamp(max=1)
    for each in model.parameters():
        each.grad.to_local().mul_(factor)


if __name__ == "__main__":
    try:
        main()
    except (GatewayError, OSError) as error:
        sys.exit(str(error))
