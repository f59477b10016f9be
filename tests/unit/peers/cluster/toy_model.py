"""A model whose shards are uneven or empty on four ranks, with tied embeddings and a scalar."""

import torch
from torch import Tensor, nn


class Toy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(9, 3)
        self.head = nn.Linear(3, 9, bias=False)
        self.head.weight = self.embed.weight
        self.layers = nn.ModuleDict()
        for name in "01":
            experts = nn.ModuleDict({expert: nn.Linear(3, 1, bias=False) for expert in "0123"})
            self.layers[name] = nn.ModuleDict({"up": nn.Linear(3, 10), "down": nn.Linear(10, 3), "experts": experts})
        self.register_buffer("scale", torch.rand(()))

    def checkpoint(self) -> dict[str, Tensor]:
        return {name: each for name, each in self.state_dict().items() if name != "head.weight"}
