"""Checking a peft model, or any model with frozen parameters, against the charter's vector and frozen weights."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, GPT2Config

from peers.models.checkpoint import adopt
from peers.models.lora.adapter import lora_config
from peers.models.lora.frozen import load_adapted
from peers.models.lora.options import Lora
from peers.models.model import vector_parameters
from swarm.charter.model import Model
from swarm.diloco.parameters import find_vector, unwrap_model
from swarm.diloco.sketch import SKETCH_NAME, check_frozen
from swarm.errors import ModelError
from swarm.vector.flatten import elements, schema, schema_digest
from tests.long import LAB
from tests.simulation import make_charter
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.export.adopted_run import make_model_table

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # peft reads it


class Founded:
    """An adapter run on a folder."""

    def __init__(self, folder: Path) -> None:
        charter = make_charter(1)
        found = adopt(folder, charter.outer, charter.reduce, Lora(2))
        self.folder = folder
        self.model = make_model_table(found)
        self.sketch = found.files[SKETCH_NAME]

    def base(self, *, nf4: bool = False) -> Any:
        quantised = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4") if nf4 else None
        return AutoModelForCausalLM.from_pretrained(self.folder, dtype=torch.bfloat16, quantization_config=quantised)

    def with_peft(self, base: Any = None, name: str = "default", **changes: object) -> Any:
        config = lora_config(self.model.adapter, is_transposed="c_attn" in self.model.adapter.targets and not base)
        from peft import get_peft_model

        vars(config).update(changes)
        return get_peft_model(base or self.base(), config, name)

    def check(self, model: nn.Module) -> dict[str, torch.Tensor]:
        named = find_vector(model, self.model)
        check_frozen(unwrap_model(model), self.sketch, "acme/loom")
        return named


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Founded:
    return Founded(write_llama_checkpoint(tmp_path_factory.mktemp("frozen")))


def charter_of(named: Mapping[str, torch.Tensor]) -> Model:
    found = schema(named.items())
    return Model(parameters=elements(found), schema_digest=schema_digest(found), state_digest="")


@pytest.mark.parametrize(
    "make",
    [
        lambda run: run.with_peft(),
        lambda run: run.with_peft(run.base(nf4=True), "mine"),
        lambda run: nn.DataParallel(run.with_peft()),
        lambda run: load_adapted(run.folder, run.model.adapter, "nf4"),
        pytest.param(lambda run: torch.compile(run.with_peft(), backend="eager"), marks=LAB),
    ],
    ids=["peft", "named, on NF4", "parallel", "built-in NF4", "compiled"],
)
def test_a_peft_model_has_the_vector_of_the_built_in_trainer(run: Founded, make: Callable[[Founded], Any]) -> None:
    model = make(run)
    named = run.check(model)
    assert schema(named.items()) == schema(vector_parameters(load_adapted(run.folder, run.model.adapter)).items())
    assert {*map(id, named.values())} == {id(each) for each in model.parameters() if each.requires_grad}


def test_another_adapter_is_refused_by_name(run: Founded) -> None:
    for changes, message in (
        ({"r": 4}, "rank 4, and the charter 2: set r=2"),
        ({"lora_alpha": 2}, "alpha 2 .* set lora_alpha=4"),
        ({"use_rslora": True}, "without use_rslora"),
        ({"use_dora": True}, "such as DoRA"),
        ({"target_modules": {"q_proj"}}, "lacks down_proj, .* set target_modules="),
        ({"modules_to_save": ["model.norm"]}, r"model\.norm\.\S+ is trained"),
        ({"layers_to_transform": [0]}, "adapt every layer"),
        ({"inference_mode": True}, "is_trainable=True"),
    ):
        with pytest.raises(ModelError, match=message):
            run.check(run.with_peft(**changes))
    with pytest.raises(ModelError, match="the model has none"):
        run.check(run.base())
    two = run.with_peft()
    two.add_adapter("spare", two.peft_config["default"])
    run.check(two)
    two.base_model.set_adapter(["default", "spare"])
    with pytest.raises(ModelError, match="one adapter"):
        run.check(two)


def test_other_frozen_weights_are_refused_by_name(run: Founded) -> None:
    tuned = run.base(nf4=True)
    swapped = run.base(nf4=True)
    resized = run.base()
    tuned.model.embed_tokens.weight.data *= 1.02
    mlp = swapped.model.layers[1].mlp
    mlp.up_proj, mlp.gate_proj = mlp.gate_proj, mlp.up_proj
    resized.resize_token_embeddings(321, mean_resizing=False)
    for base, message in (
        (tuned, r"embed_tokens.weight has other values \(1 of 20"),
        (swapped, r"1.mlp.gate_proj.weight has other values \(2 of 20 tensors differ\). Load acme/loom"),
        (resized, r"has the shape \[321, 32\], not \[320, 32\]"),
    ):
        with pytest.raises(ModelError, match=message):
            run.check(run.with_peft(base))
    with pytest.raises(ModelError, match="malformed"):
        check_frozen(tuned, run.sketch[:-1], "")


def test_transposed_layers_are_checked_in_nf4_too(tmp_path: Path) -> None:
    write_llama_checkpoint(tmp_path)
    for path in tmp_path.glob("model*"):
        path.unlink()
    config = GPT2Config(vocab_size=320, n_embd=64, n_layer=1, n_head=2, n_positions=64, bos_token_id=0, eos_token_id=0)
    model: Any = AutoModelForCausalLM.from_config(config)
    model.transformer.h[0].attn.c_attn.bias.data += 100
    model.save_pretrained(tmp_path)
    run = Founded(tmp_path)
    assert run.check(run.with_peft()).keys() == run.check(run.with_peft(run.base(nf4=True))).keys()


class Low(nn.Module):
    """LoRA by hand."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.weight = layer.weight
        self.lora_A = nn.ModuleDict({"default": nn.Linear(layer.in_features, 2, bias=False)})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(2, layer.out_features, bias=False)})


def test_model_without_peft_can_match_the_charters_parameters(run: Founded) -> None:
    model = run.base().requires_grad_(requires_grad=False)
    for name, layer in list(model.named_modules()):
        if name.endswith("_proj"):
            model.set_submodule(name, Low(layer))
    assert len(run.check(model)) == 2 * 7 * 2


def test_the_charter_decides_whether_frozen_parameters_travel(run: Founded, tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))
    model[0].requires_grad_(requires_grad=False)
    every = dict(model.named_parameters())
    for names in (sorted(every), ["1.bias", "1.weight"]):
        assert list(find_vector(model, charter_of({name: every[name] for name in names}))) == names
    with pytest.raises(ModelError, match="neither this model's 13 nor its 4 trainable ones"):
        find_vector(model, charter_of({"0.bias": every["0.bias"]}))
    run.with_peft().save_pretrained(tmp_path)
    saved = load_file(tmp_path / "adapter_model.safetensors")
    assert list(find_vector(run.with_peft(name="mine"), charter_of(saved))) == sorted(saved)
