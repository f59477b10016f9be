"""Copying a module's parameters into one float32 vector (`gather`) and back (`scatter`).

The vector's *schema* lists the tensors' names and shapes, sorted by name.
"""

import numpy as np
import pytest
import torch
from torch import nn

from swarm.vector.flatten import elements, gather, named_parameters, scatter, schema, schema_digest


class TiedModel(nn.Module):
    """A model with tied weights, a bfloat16 parameter and an integer one."""

    def __init__(self) -> None:
        super().__init__()
        self.output = nn.Linear(3, 5, bias=False)
        self.embedding = nn.Embedding(5, 3)
        self.output.weight = self.embedding.weight
        self.bias = nn.Parameter(torch.zeros(2, dtype=torch.bfloat16))
        self.counter = nn.Parameter(torch.zeros(1, dtype=torch.int64), requires_grad=False)


def test_named_parameters_are_sorted_deduplicated_and_floating() -> None:
    assert list(named_parameters(TiedModel())) == ["bias", "output.weight"]


def test_schema_follows_names_not_registration() -> None:
    tensors = [("z", torch.zeros(2, 3)), ("a", torch.zeros(()))]

    assert schema(tensors) == (("a", ()), ("z", (2, 3)))
    assert schema(tensors[::-1]) == schema(tensors)
    assert elements(schema(tensors)) == 2 * 3 + 1


def test_schema_refuses_a_repeated_name() -> None:
    with pytest.raises(ValueError, match="same name"):
        schema([("a", torch.zeros(2, 3)), ("a", torch.zeros(()))])


def test_schema_digest_is_pinned_and_binds_names_and_shapes() -> None:
    def digest_of(**shapes: tuple[int, ...]) -> str:
        return schema_digest(tuple(shapes.items()))

    # printf '[["w",[2,3]]]' | sha256sum
    assert digest_of(w=(2, 3)) == "e448911f324939e14c8d508076384b3301f9e3c6e29fc30a5053cfcc3c02f01e"
    digests = [digest_of(w=(2, 3)), digest_of(w=(3, 2)), digest_of(v=(2, 3)), digest_of(w=(6,)), digest_of()]
    assert len(set(digests)) == len(digests)


def test_gather_then_scatter_gives_the_same_module() -> None:
    torch.manual_seed(0)
    source = TiedModel()
    target = TiedModel()
    nn.init.normal_(source.bias)
    parameters = named_parameters(source)
    vector = np.empty(elements(schema(parameters.items())), np.float32)

    gather(parameters, vector)
    vector.flags.writeable = False
    scatter(vector, named_parameters(target))

    assert vector.tolist() == source.bias.tolist() + source.embedding.weight.flatten().tolist()
    assert torch.equal(target.bias, source.bias)
    assert torch.equal(target.output.weight, source.embedding.weight)
    assert target.output.weight is target.embedding.weight
    assert target.output.weight.requires_grad


def test_strided_tensors_are_copied_in_logical_order() -> None:
    transposed = torch.arange(6, dtype=torch.float64).view(2, 3).t()
    vector = np.empty(6, np.float32)

    gather({"t": transposed}, vector)
    scatter(vector + np.float32(1), {"t": transposed})

    assert vector.tolist() == [0, 3, 1, 4, 2, 5]
    assert transposed.tolist() == [[1, 4], [2, 5], [3, 6]]


def test_a_wrong_length_is_refused_before_anything_is_copied() -> None:
    tensor = torch.zeros(3)

    with pytest.raises(ValueError, match="3 elements"):
        scatter(np.ones(4, np.float32), {"t": tensor})
    with pytest.raises(ValueError, match="3 elements"):
        gather({"t": tensor}, np.ones(2, np.float32))

    assert tensor.tolist() == [0, 0, 0]
