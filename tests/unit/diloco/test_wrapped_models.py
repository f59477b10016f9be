"""A model is the run's whatever wrappers have added to its tensors' names, on the loop's side or on the founder's."""

from collections import OrderedDict
from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from peers.models.state_dict import divide_tensors
from swarm.charter.manifest import Training
from swarm.charter.model import Model
from swarm.diloco.buffers import vector_by_layout
from swarm.diloco.layout import Layout
from swarm.diloco.local_parameters import LocalParameters
from swarm.diloco.parameters import find_vector
from swarm.errors import ModelError, UsageError
from swarm.vector.flatten import elements, named_parameters, schema, schema_digest
from tests.unit.diloco.fake_node import FakeNode


def make_model() -> nn.Module:
    features = nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4))
    return nn.Sequential(OrderedDict(features=features, head=nn.Linear(4, 2)))


def with_opacus(model: nn.Module) -> nn.Module:
    from opacus import GradSampleModule

    return GradSampleModule(model)


def with_parallel_part(model: nn.Module) -> nn.Module:
    model.features = nn.DataParallel(model.features)
    return model


WRAPPERS = {
    "opacus": with_opacus,
    "parallel part": with_parallel_part,
    "own module": lambda model: nn.ModuleDict({"net": model, "loss": nn.MSELoss()}),
    "nested": lambda model: nn.ModuleDict({"task": nn.DataParallel(nn.Sequential(model))}),
}
for_each_wrapper = pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)


def layout_of(model: nn.Module) -> Layout:
    return divide_tensors(model.state_dict(), "the model").layout


def assert_same_tensors(vector: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    assert {name: id(tensor) for name, tensor in vector.items()} == {name: id(expected[name]) for name in expected}


@for_each_wrapper
def test_a_wrapped_model_fits_the_file_of_a_plain_one(wrap: Callable) -> None:
    model = make_model()
    plain = named_parameters(model)

    vector, _ = vector_by_layout(wrap(model), layout_of(make_model()))

    assert_same_tensors(vector, plain)


@for_each_wrapper
def test_a_wrapped_model_fits_the_digest_of_a_plain_one(wrap: Callable) -> None:
    model = make_model()
    plain = named_parameters(model)
    plain_schema = schema(plain.items())
    charter = Model(parameters=elements(plain_schema), schema_digest=schema_digest(plain_schema), state_digest="")

    assert_same_tensors(find_vector(wrap(model), charter), plain)


@pytest.mark.parametrize("wrap", [*WRAPPERS.values(), AveragedModel], ids=[*WRAPPERS, "averaged"])
def test_a_plain_model_fits_the_file_of_a_wrapped_one(wrap: Callable) -> None:
    layout = layout_of(wrap(make_model()))
    model = make_model()

    vector, _ = vector_by_layout(model, layout)

    assert vector.keys() == layout.shared.keys()
    assert [id(vector[name]) for name in sorted(vector)] == list(map(id, named_parameters(model).values()))


def test_a_local_pattern_needs_no_prefix_of_opacus() -> None:
    model = make_model()
    private = with_opacus(model)

    vector, _ = vector_by_layout(private, layout_of(make_model()), LocalParameters(private, ["head"]))

    assert vector["features.0.weight"] is model.features[0].weight
    assert vector["head.weight"] is not model.head.weight


def test_a_run_that_would_skip_the_noise_of_opacus_refuses_it(model: nn.Module, node: FakeNode) -> None:
    from opacus.optimizers import DPOptimizer

    inner = DPOptimizer(torch.optim.SGD(model.parameters()), noise_multiplier=1, max_grad_norm=1, expected_batch_size=4)

    with pytest.raises(UsageError, match="neither clip them nor add its noise"):
        node.wrap(with_opacus(model), inner, Training(mode="gradient"))


def test_a_wrapper_with_parameters_of_its_own_is_another_model() -> None:
    wrapped = nn.ModuleDict({"net": make_model(), "probe": nn.Linear(2, 2)})

    with pytest.raises(ModelError, match="build the model whose file the founder has adopted"):
        vector_by_layout(wrapped, layout_of(make_model()))


def test_the_error_for_a_wrapped_model_names_the_tensor_that_it_lacks() -> None:
    model = make_model()
    model.head = nn.Linear(4, 2, bias=False)

    with pytest.raises(ModelError, match=r"the run has the tensor head\.bias"):
        vector_by_layout(nn.ModuleDict({"net": model}), layout_of(make_model()))
