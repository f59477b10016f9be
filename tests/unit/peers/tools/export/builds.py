"""Makes builds with real weights and adapters, without training or scoring them."""

from pathlib import Path
from typing import Any

import torch
from msgspec.structs import replace
from peft import LoraConfig, get_peft_model
from transformers import AutoTokenizer

from peers.tools.build import worker
from peers.tools.build.folder import place_model, place_stage, with_stage
from peers.tools.build.jobs import ADAPTER_FOLDER, WEIGHTS_FOLDER
from peers.tools.build.manifest import read_manifest
from peers.tools.build.settings import Method, StageName
from tests.unit.peers.tools.build.command_line import create_build
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData
from tests.unit.peers.tools.build.manifests import make_data_used, make_stage


def begin_build(parent: Path, state: Path, name: str = "my build") -> Path:
    """Return a build without stages."""
    return create_build(parent / name, state, MemberData(parent / "data").folder)


def add_stage(build: Path, name: StageName = "cpt", method: Method = "lora", rank: int = 2) -> Path:
    """Add an accepted stage with a random adapter, which is saved as a worker saves it. Return the build."""
    manifest = read_manifest(build)
    number = len(manifest.stages) + 1
    parent = build / ("base" if manifest.result is None else "model")
    out = build.with_name(f"worker {number}")

    torch.manual_seed(number)
    config = LoraConfig(r=rank, lora_alpha=3, target_modules="all-linear", init_lora_weights=False)
    adapted: Any = get_peft_model(worker.load(str(parent)), config)
    worker._save_adapter(adapted, out / ADAPTER_FOLDER)  # pyright: ignore[reportPrivateUsage]
    tokenizer = AutoTokenizer.from_pretrained(parent)
    worker._save_model(adapted.merge_and_unload(), tokenizer, out / WEIGHTS_FOLDER)  # pyright: ignore[reportPrivateUsage]

    folder = f"{number}-{name}"
    stage = make_stage(number, manifest.latest_digest, name=name, method=method, data=(make_data_used(PRIVATE_NOTES),))
    stage = replace(stage, folder=folder, result=place_stage(out, method, build / folder))
    (build / folder / "canaries.json").write_text("[]")
    place_model(build, out / WEIGHTS_FOLDER, with_stage(manifest, stage))
    return build
