"""Copying tensors between a device and the host, in pieces through two buffers. Here, the CPU plays the device."""

import pytest
import torch

from swarm.vector import staging


@pytest.mark.parametrize("piece_elements", [1, 7, 64, 1000])
def test_every_element_arrives_however_the_pieces_are_cut(piece_elements: int) -> None:
    on_device = [torch.randn(5, 13), torch.randn(3), torch.randn(2, 2, 50)]
    on_host = [torch.empty_like(tensor) for tensor in on_device]
    back_on_device = [torch.empty_like(tensor) for tensor in on_device]

    staging.download(zip(on_device, on_host, strict=True), piece_elements)
    staging.upload(zip(back_on_device, on_host, strict=True), piece_elements)

    assert all(map(torch.equal, on_device, on_host, strict=True))
    assert all(map(torch.equal, on_device, back_on_device, strict=True))


def test_a_device_of_lower_precision_gets_rounded_weights() -> None:
    piece_elements = 30
    weights = torch.randn(100)
    on_device = torch.empty(100, dtype=torch.bfloat16)
    back_on_host = torch.empty(100)

    staging.upload([(on_device, weights)], piece_elements)
    staging.download([(on_device, back_on_host)], piece_elements)

    assert torch.equal(on_device, weights.bfloat16())
    assert torch.equal(back_on_host, weights.bfloat16().float())


def test_empty_transfer_does_nothing() -> None:
    staging.download([])
    staging.upload([])
