"""A small model and a fake node for it. A file that defines its own `model` gets a node of that model's size."""

from collections.abc import Iterator
from contextlib import closing

import pytest
import torch
from torch import nn

from tests.unit.diloco.fake_node import FakeNode, flatten_weights


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2))


@pytest.fixture
def node(model: nn.Module) -> Iterator[FakeNode]:
    with closing(FakeNode(flatten_weights(model).size)) as node:
        yield node
