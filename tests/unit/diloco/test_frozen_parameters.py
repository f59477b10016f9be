"""A user's model with frozen parameters, such as a peft model, is checked against the run's charter.

In an *adapter run*, peers train and share only LoRA matrices, on top of frozen weights. `find_vector` picks out the
tensors that the run shares, and `check_frozen` compares the frozen weights with the founder's *sketch*, a small summary
of them that also fits weights which were loaded in the 4-bit format NF4.
"""

import re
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
from swarm.diloco.local_parameters import LocalParameters
from swarm.diloco.model_names import unwrap_model
from swarm.diloco.parameters import find_vector
from swarm.diloco.sketch import SKETCH_NAME, check_frozen
from swarm.errors import ModelError
from swarm.vector.flatten import elements, schema, schema_digest
from tests.legacy_charters import legacy_charter
from tests.long import LAB
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.export.adopted_run import make_model_table

RANK = 2

pytestmark = pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # peft reads it


class AdapterRun:
    """An adapter run that has adopted the checkpoint in `folder`, and the ways in which a user may load its model."""

    def __init__(self, folder: Path) -> None:
        charter = legacy_charter(1)
        adopted = adopt(folder, charter.outer, charter.reduce, Lora(RANK))
        self.folder = folder
        self.charter_model = make_model_table(adopted)
        self.adapter = self.charter_model.adapter
        self.sketch = adopted.files[SKETCH_NAME]

    def load_checkpoint(self, *, nf4: bool = False) -> Any:
        """Return the model without an adapter."""
        quantised = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4") if nf4 else None
        return AutoModelForCausalLM.from_pretrained(self.folder, dtype=torch.bfloat16, quantization_config=quantised)

    def make_peft_model(self, checkpoint: Any = None, adapter_name: str = "default", **config_changes: object) -> Any:
        """Add the run's adapter to a loaded checkpoint, or by default to a fresh one."""
        from peft import get_peft_model

        # GPT-2 stores its matrices transposed, except in NF4, the only form in which these tests pass one in.
        is_transposed = "c_attn" in self.adapter.targets and checkpoint is None
        config = lora_config(self.adapter, is_transposed=is_transposed)
        vars(config).update(config_changes)
        if checkpoint is None:
            checkpoint = self.load_checkpoint()
        return get_peft_model(checkpoint, config, adapter_name)

    def check(self, model: nn.Module, *local_patterns: str) -> dict[str, torch.Tensor]:
        """Check a model as `run.wrap` does, and return its shared tensors by name."""
        local = LocalParameters(model, local_patterns)
        shared = find_vector(model, self.charter_model, local)
        check_frozen(unwrap_model(model), self.sketch, "acme/loom", local)
        return shared


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> AdapterRun:
    return AdapterRun(write_llama_checkpoint(tmp_path_factory.mktemp("frozen")))


def describe_in_charter(tensors: Mapping[str, torch.Tensor]) -> Model:
    """Return the charter's `[model]` table for a run that shares exactly these tensors."""
    tensor_schema = schema(tensors.items())
    return Model(parameters=elements(tensor_schema), schema_digest=schema_digest(tensor_schema), state_digest="")


@pytest.mark.parametrize(
    "make_model",
    [
        pytest.param(lambda run: run.make_peft_model(), id="peft"),
        pytest.param(lambda run: run.make_peft_model(run.load_checkpoint(nf4=True), "mine"), id="named, on NF4"),
        pytest.param(lambda run: nn.DataParallel(run.make_peft_model()), id="parallel"),
        pytest.param(lambda run: nn.ModuleDict({"policy": run.make_peft_model()}), id="in another module"),
        pytest.param(lambda run: load_adapted(run.folder, run.adapter, "nf4"), id="built-in NF4"),
        pytest.param(lambda run: torch.compile(run.make_peft_model(), backend="eager"), id="compiled", marks=LAB),
    ],
)
def test_a_peft_model_has_the_vector_of_the_built_in_trainer(
    run: AdapterRun, make_model: Callable[[AdapterRun], Any]
) -> None:
    model = make_model(run)
    built_in_shared = vector_parameters(load_adapted(run.folder, run.adapter))

    shared = run.check(model)

    assert schema(shared.items()) == schema(built_in_shared.items())
    trainable_ids = {id(parameter) for parameter in model.parameters() if parameter.requires_grad}
    assert {id(tensor) for tensor in shared.values()} == trainable_ids


@pytest.mark.parametrize(
    ("config_changes", "message"),
    [
        ({"r": 4}, "rank 4, and the charter 2: set r=2"),
        ({"lora_alpha": 2}, "alpha 2 .* set lora_alpha=4"),
        ({"use_rslora": True}, "without use_rslora"),
        ({"use_dora": True}, "such as DoRA"),
        ({"target_modules": {"q_proj"}}, "lacks down_proj, .* set target_modules="),
        ({"modules_to_save": ["model.norm"]}, r"model\.norm\.\S+ is trained"),
        ({"layers_to_transform": [0]}, "adapt every layer"),
        ({"inference_mode": True}, "is_trainable=True"),
    ],
)
def test_another_adapter_is_refused_by_name(run: AdapterRun, config_changes: dict, message: str) -> None:
    model = run.make_peft_model(**config_changes)

    with pytest.raises(ModelError, match=message):
        run.check(model)


def test_model_without_an_adapter_is_refused(run: AdapterRun) -> None:
    with pytest.raises(ModelError, match="the model has none"):
        run.check(run.load_checkpoint())


def test_second_adapter_is_accepted_only_while_it_is_inactive(run: AdapterRun) -> None:
    model = run.make_peft_model()
    model.add_adapter("spare", model.peft_config["default"])
    run.check(model)

    model.base_model.set_adapter(["default", "spare"])

    with pytest.raises(ModelError, match="one adapter"):
        run.check(model)


def test_slightly_changed_frozen_weights_are_refused_by_name(run: AdapterRun) -> None:
    checkpoint = run.load_checkpoint(nf4=True)
    checkpoint.model.embed_tokens.weight.data *= 1.02

    with pytest.raises(ModelError, match=r"embed_tokens.weight has other values \(1 of 20"):
        run.check(run.make_peft_model(checkpoint))


def test_swapped_frozen_weights_are_refused_by_name(run: AdapterRun) -> None:
    checkpoint = run.load_checkpoint(nf4=True)
    mlp = checkpoint.model.layers[1].mlp
    mlp.up_proj, mlp.gate_proj = mlp.gate_proj, mlp.up_proj

    message = r"1.mlp.gate_proj.weight has other values \(2 of 20 tensors differ\). Load acme/loom"
    with pytest.raises(ModelError, match=message):
        run.check(run.make_peft_model(checkpoint))


def test_resized_frozen_weights_are_refused_with_both_shapes(run: AdapterRun) -> None:
    checkpoint = run.load_checkpoint()
    checkpoint.resize_token_embeddings(321, mean_resizing=False)

    with pytest.raises(ModelError, match=r"has the shape \[321, 32\], not \[320, 32\]"):
        run.check(run.make_peft_model(checkpoint))


def test_truncated_sketch_is_refused(run: AdapterRun) -> None:
    with pytest.raises(ModelError, match="malformed"):
        check_frozen(run.load_checkpoint(nf4=True), run.sketch[:-1], "")


def test_transposed_layers_are_checked_in_nf4_too(tmp_path: Path) -> None:
    # Keep the sample checkpoint's tokenizer, but replace its model with GPT-2, whose matrices are transposed.
    write_llama_checkpoint(tmp_path)
    for path in tmp_path.glob("model*"):
        path.unlink()
    config = GPT2Config(vocab_size=320, n_embd=64, n_layer=1, n_head=2, n_positions=64, bos_token_id=0, eos_token_id=0)
    gpt2: Any = AutoModelForCausalLM.from_config(config)
    gpt2.transformer.h[0].attn.c_attn.bias.data += 100  # a large bias must not disturb the check of its matrix
    gpt2.save_pretrained(tmp_path)
    run = AdapterRun(tmp_path)

    shared = run.check(run.make_peft_model())
    shared_in_nf4 = run.check(run.make_peft_model(run.load_checkpoint(nf4=True)))

    assert shared.keys() == shared_in_nf4.keys()


class HandWrittenLora(nn.Module):
    """A layer with the tensors of LoRA, under the names that peft gives them."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.weight = layer.weight
        self.lora_A = nn.ModuleDict({"default": nn.Linear(layer.in_features, RANK, bias=False)})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(RANK, layer.out_features, bias=False)})


def test_model_without_peft_can_match_the_charters_parameters(run: AdapterRun) -> None:
    model = run.load_checkpoint().requires_grad_(requires_grad=False)
    for name, layer in list(model.named_modules()):
        if name.endswith("_proj"):
            model.set_submodule(name, HandWrittenLora(layer))

    shared = run.check(model)

    assert len(shared) == 2 * 7 * 2  # two blocks of seven projections, each with the matrices A and B


@pytest.fixture
def half_frozen_model() -> nn.Module:
    """A frozen layer with 9 parameters, and a trainable one with 4."""
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))
    model[0].requires_grad_(requires_grad=False)
    return model


@pytest.mark.parametrize(
    "names", [["0.bias", "0.weight", "1.bias", "1.weight"], ["1.bias", "1.weight"]], ids=["all", "trainable"]
)
def test_the_charter_decides_whether_frozen_parameters_travel(half_frozen_model: nn.Module, names: list[str]) -> None:
    charter_model = describe_in_charter({name: half_frozen_model.get_parameter(name) for name in names})

    assert list(find_vector(half_frozen_model, charter_model)) == names


def test_charter_that_shares_neither_all_nor_the_trainable_parameters_is_refused(half_frozen_model: nn.Module) -> None:
    charter_model = describe_in_charter({"0.bias": half_frozen_model.get_parameter("0.bias")})

    with pytest.raises(ModelError, match="neither this model's 13 nor its 4 trainable ones"):
        find_vector(half_frozen_model, charter_model)


def test_peft_model_matches_a_charter_that_was_made_from_a_saved_adapter(run: AdapterRun, tmp_path: Path) -> None:
    run.make_peft_model().save_pretrained(tmp_path)
    saved_tensors = load_file(tmp_path / "adapter_model.safetensors")

    shared = find_vector(run.make_peft_model(adapter_name="mine"), describe_in_charter(saved_tensors))

    assert list(shared) == sorted(saved_tensors)


# --- local parameters beside the adapter ------------------------------------------------------------------------------


def with_own_head(run: AdapterRun) -> nn.Module:
    model = run.make_peft_model()
    model.value_head = nn.Linear(3, 1)
    return model


def with_retrained_norm(run: AdapterRun) -> nn.Module:
    """Return a model as a loop's own checkpoint leaves it, with other values in a weight that the run has frozen."""
    model = run.make_peft_model()
    model.get_base_model().model.norm.weight.add_(1).requires_grad_()
    return model


def with_second_adapter(run: AdapterRun) -> nn.Module:
    from peft import LoraConfig

    model = run.make_peft_model()
    model.add_adapter("site", LoraConfig(r=3, target_modules=["q_proj", "lm_head"]))
    model.base_model.set_adapter(["site", "default"])
    return model


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
@pytest.mark.parametrize(
    ("make_model", "pattern"),
    [
        (with_own_head, "value_head"),
        (lambda run: run.make_peft_model(modules_to_save=["model.norm"]), "model.norm"),
        (with_retrained_norm, "model.norm"),
        (with_second_adapter, "*.site"),
    ],
)
def test_an_adapter_run_shares_the_adapter_alone_beside_local_parameters(
    run: AdapterRun, make_model: Callable[[AdapterRun], nn.Module], pattern: str
) -> None:
    model = make_model(run)
    with pytest.raises(ModelError):
        run.check(model)

    shared = run.check(model, pattern)

    factors = [tensor for name, tensor in model.named_parameters() if re.search(r"lora_[AB]\.default", name)]
    assert set(map(id, shared.values())) == set(map(id, factors))


def test_local_factors_of_the_shared_adapter_get_stand_ins(run: AdapterRun) -> None:
    model = run.make_peft_model()

    shared = run.check(model, "*.q_proj")

    own_ids = set(map(id, model.parameters()))
    stand_ins = {name for name, tensor in shared.items() if id(tensor) not in own_ids}
    assert stand_ins
    assert stand_ins == {name for name in shared if ".q_proj." in name}


def test_a_pattern_does_not_exempt_frozen_weights_from_their_check(run: AdapterRun) -> None:
    model = run.make_peft_model()
    model.get_base_model().model.norm.weight.add_(1)

    with pytest.raises(ModelError, match="other frozen weights"):
        run.check(model, "model.norm")
