"""Ways to make one LoRA adapter of the members' adapters, for one layer.

Shapes: M members; a layer has I inputs and O outputs; R is the rank.
"""

from typing import NamedTuple

import torch
from torch import Tensor


class Factors(NamedTuple):
    """The two matrices of one layer's LoRA adapter."""

    a_RI: Tensor
    b_OR: Tensor

    @property
    def product_OI(self) -> Tensor:
        return self.b_OR @ self.a_RI


def mean_of_factors(members: list[Factors]) -> Factors:
    """The result of an all-reduce of the flat vector (FedIT, arXiv 2305.05644)."""
    return Factors(*(torch.stack(same_factors).mean(0) for same_factors in zip(*members, strict=True)))


def mean_of_products(members: list[Factors]) -> Tensor:
    """Return the mean of the members' weight changes, [O, I]. It has up to M times the rank."""
    return torch.stack([member.product_OI for member in members]).mean(0)


def nearest_to_products(members: list[Factors]) -> Factors:
    """The factors whose product is nearest to the mean of products (FlexLoRA, arXiv 2402.11505).

    Many pairs have that product. This one is near the mean of factors, so that AdamW's moments still fit it.
    """
    mean = mean_of_factors(members)
    wanted_OI = mean_of_products(members)
    rows_RI = torch.linalg.svd(wanted_OI, full_matrices=False).Vh[: len(mean.a_RI)]
    a_RI = mean.a_RI @ rows_RI.T @ rows_RI
    return Factors(a_RI, wanted_OI @ torch.linalg.pinv(a_RI))
