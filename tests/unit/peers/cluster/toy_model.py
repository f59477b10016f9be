"""A tiny model that is awkward to split among the ranks of a cluster job."""

import torch
from torch import Tensor, nn


class ToyModel(nn.Module):
    """Weights without a forward pass: tied embeddings, a scalar buffer, and two layers with four experts each.

    On four ranks, its shards are uneven or empty.
    """

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(9, 3)
        self.head = nn.Linear(3, 9, bias=False)
        self.head.weight = self.embed.weight
        self.layers = nn.ModuleDict()
        for layer in range(2):
            experts = nn.ModuleDict({str(expert): nn.Linear(3, 1, bias=False) for expert in range(4)})
            modules = {"up": nn.Linear(3, 10), "down": nn.Linear(10, 3), "experts": experts}
            self.layers[str(layer)] = nn.ModuleDict(modules)
        self.register_buffer("scale", torch.rand(()))

    def checkpoint(self) -> dict[str, Tensor]:
        """Return the tensors that a checkpoint stores, which has the tied one only once."""
        return {name: tensor for name, tensor in self.state_dict().items() if name != "head.weight"}
