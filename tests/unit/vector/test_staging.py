"""Vectors on their way to and from a device, in pieces through two buffers."""

import pytest
import torch

from swarm.vector import staging


@pytest.mark.parametrize("piece", [1, 7, 64, 1000])
def test_every_element_arrives_however_the_pieces_are_cut(piece: int) -> None:
    there = [torch.randn(5, 13), torch.randn(3), torch.randn(2, 2, 50)]
    here = [torch.empty_like(each) for each in there]
    staging.download(zip(there, here, strict=True), piece)
    assert all(map(torch.equal, there, here))
    back = [torch.empty_like(each) for each in there]
    staging.upload(zip(back, here, strict=True), piece)
    assert all(map(torch.equal, there, back))


def test_a_device_of_lower_precision_gets_rounded_weights() -> None:
    weights = torch.randn(100)
    there = torch.empty(100, dtype=torch.bfloat16)
    staging.upload([(there, weights)], 30)
    assert torch.equal(there, weights.bfloat16())
    found = torch.empty(100)
    staging.download([(there, found)], 30)
    assert torch.equal(found, weights.bfloat16().float())


def test_empty_transfer_does_nothing() -> None:
    staging.download([])
    staging.upload([])
