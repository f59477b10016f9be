"""A tiny torchtitan job on the CPU, for the Llama or Qwen3-MoE of a gateway's folder. After `make .cache/titan/.ready`:

    .cache/titan/bin/torchrun --standalone --nproc-per-node 2 tests/lab/titan/job.py FOLDER TEXT [--tp N] [--pp N] ...

TEXT is a folder of .txt files. A step has the run's batch size, which the data-parallel degree must divide.
Unknown options go to torchtitan.
"""

import argparse
import json
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import on_cpu  # noqa: F401

# isort: split
import torch
from tokenizers import Tokenizer
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optimizer import default_adamw
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.components.validate import Validator
from torchtitan.config import Configurable, DebugConfig, ParallelismConfig, TrainingConfig
from torchtitan.models import llama3, qwen3
from torchtitan.models.common import ComplexRoPE, CosSinRoPE, Embedding, Linear, RMSNorm, config_utils
from torchtitan.models.common.attention import ScaledDotProductAttention
from torchtitan.trainer import Trainer

sys.path.append(str(Path(__file__).parents[3] / "peers"))  # as if a site had copied peers/cluster/
from cluster import titan
from cluster.job import await_gateway

for module in (llama3, qwen3, config_utils):  # FlexAttention has no backward pass on a CPU
    module.get_attention_config = lambda _: ScaledDotProductAttention.Config()
options = argparse.Namespace()


class RunTokenizer(Configurable):
    """The run's tokenizer, or bytes."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    def __init__(self, config: Config, *, tokenizer_path: str) -> None:
        self._path = Path(tokenizer_path, "tokenizer.json")

    def encode(self, text: str, **_: bool) -> list[int]:
        return Tokenizer.from_file(str(self._path)).encode(text).ids if self._path.exists() else list(text.encode())


class Windows(BaseDataLoader):
    """Random windows of the text. The data set `held-out` repeats the last one, which the others leave out."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        infinite: bool = True

    def __init__(self, config: Config, *, dp_rank: int, tokenizer: Any, seq_len: int, **rest: Any) -> None:
        text = "".join(path.read_text() for path in sorted(options.text.rglob("*.txt")))
        windows = torch.tensor(tokenizer.encode(text)).unfold(0, seq_len + 1, 1)
        self._windows = windows[-1:] if config.dataset == "held-out" else windows[: -seq_len - 1]
        self._positions = torch.arange(seq_len).repeat(rest["local_batch_size"], 1)
        self._draws = torch.Generator().manual_seed(dp_rank)

    def __iter__(self) -> Iterator[tuple[dict[str, torch.Tensor], torch.Tensor]]:
        while True:
            batch = self._windows[torch.randint(len(self._windows), (len(self._positions),), generator=self._draws)]
            yield {"input": batch[:, :-1].contiguous(), "positions": self._positions}, batch[:, 1:].contiguous()

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """The job with checkpoints has torchtitan's own loader."""


def _own_loader() -> Any:
    """torchtitan's loader for the lines of the text. Each sequence that is trained on is noted in the folder."""
    from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader

    def noted(trainer: Any, batch: Any, labels: Any, process: Any = Trainer.post_dataloading_process) -> Any:
        with (options.folder / "trained").open("ab") as file:
            file.write(b"".join(bytes(row.tolist()) + b"\n" for row in labels))
        return process(trainer, batch, labels)

    Trainer.post_dataloading_process = noted
    return HuggingFaceTextDataLoader.Config(dataset_path=str(options.text))


def _spec(hf: dict[str, Any], length: int) -> Any:
    """Return torchtitan's model spec for a Hugging Face config."""
    width = hf["hidden_size"]
    vocabulary = hf["vocab_size"]
    heads = hf["num_attention_heads"]
    theta = hf.get("rope_parameters", hf).get("rope_theta", 10000.0)
    rope = {"dim": hf.get("head_dim", width // heads), "max_seq_len": length, "theta": theta}
    sizes = {"n_layers": hf["num_hidden_layers"], "dim": width, "attn_backend": "flex"}
    sizes |= {"n_heads": heads, "n_kv_heads": hf.get("num_key_value_heads", heads)}
    if hf["model_type"] == "llama":
        spec = llama3.model_registry("debugmodel")
        sizes |= {"hidden_dim": hf["intermediate_size"], "rope": ComplexRoPE.Config(**rope)}
        layers = llama3._build_llama3_layers(**sizes)
    else:
        spec = qwen3.model_registry("debugmodel_moe")
        sizes |= {"head_dim": rope["dim"], "rope": CosSinRoPE.Config(**rope), "top_k": hf["num_experts_per_tok"]}
        sizes |= {"num_experts": hf.get("num_experts") or hf["num_local_experts"], "moe_comm_backend": "standard"}
        layers = qwen3._build_qwen3_moe_layers(**sizes, moe_hidden_dim=hf["moe_intermediate_size"])
    eps = hf.get("rms_norm_eps", 1e-6)
    for layer in layers:
        layer.attention_norm.eps = layer.ffn_norm.eps = eps
    spec.model = type(spec.model)(
        dim=width,
        vocab_size=vocabulary,
        enable_weight_tying=hf.get("tie_word_embeddings", False),
        tok_embeddings=Embedding.Config(num_embeddings=vocabulary, embedding_dim=width, param_init=llama3._LINEAR_INIT),
        layers=layers,
        norm=RMSNorm.Config(normalized_shape=width, eps=eps, param_init=llama3._NORM_INIT),
        lm_head=Linear.Config(in_features=width, out_features=vocabulary, param_init=llama3._LINEAR_INIT),
    )
    return spec


def tiny() -> Trainer.Config:
    """The config that `--config` names."""
    about = await_gateway(options.folder)
    spec = _spec(json.loads((options.folder / "model/config.json").read_text()), about["sequence_length"])
    recipe = about["recipe"]
    loss = CrossEntropyLoss.Config(global_vocab_size=spec.model.vocab_size)
    optimizer = default_adamw(betas=(recipe["beta1"], recipe["beta2"]), weight_decay=recipe["weight_decay"])
    optimizer.implementation = "for-loop"
    return Trainer.Config(
        model_spec=spec,
        hf_assets_path=str(options.folder / "model"),
        dump_folder=str(options.folder / "torchtitan"),
        loss=ChunkedLossWrapper.Config(loss_fn=loss, num_chunks=2) if options.chunked_loss else loss,
        optimizer=optimizer,
        tokenizer=RunTokenizer.Config(),
        dataloader=_own_loader() if options.own_loader else Windows.Config(),
        validator=Validator.Config(freq=10**9, steps=2, dataloader=Windows.Config(dataset="held-out")),
        training=TrainingConfig(
            global_batch_size=about["batch_size"],
            local_batch_size=about["batch_size"] * options.tp * options.pp // int(os.environ["WORLD_SIZE"]),
            seq_len=about["sequence_length"],
            steps=10**9,
            disable_cuda_graphs=True,
            mixed_precision_param="float32",
        ),
        parallelism=ParallelismConfig(
            tensor_parallel_degree=options.tp,
            pipeline_parallel_degree=options.pp,
            expert_parallel_degree=options.ep,
            spmd_backend="partial_dtensor",  # the default needs a later torch
        ),
        debug=DebugConfig(enable_structured_logging=False),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("folder", type=Path)
    parser.add_argument("text", type=Path)
    for degree in ("--tp", "--pp", "--ep"):
        parser.add_argument(degree, type=int, default=1)
    parser.add_argument("--chunked-loss", action="store_true")
    parser.add_argument("--own-loader", action="store_true")
    _, rest = parser.parse_known_args(namespace=options)
    sys.argv[1:] = [str(options.folder), "--module", __name__, "--config", "tiny", *rest]
    titan.main()


if __name__ == "__main__":
    main()
