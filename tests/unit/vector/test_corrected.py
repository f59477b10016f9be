"""Weights of bfloat16 with a correction byte."""

import torch

from swarm.vector.corrected import join, rounded, split


def test_values_keep_sixteen_bits_and_their_rounded_part_is_the_nearest() -> None:
    random = torch.Generator().manual_seed(0)
    values = torch.randn(200_000, generator=random) * 10 ** torch.linspace(-20, 20, 200_000)
    weights, correction = split(values)
    held = join(weights, correction)
    assert torch.equal(torch.from_numpy(rounded(values.numpy())), held)
    assert ((held - values).abs() <= values.abs() * 2**-16).all()
    assert ((weights.float() - held).abs() <= (held.bfloat16().float() - held).abs()).all()
    assert torch.equal(join(*split(held)), held)


def test_special_values_stay_what_they_are() -> None:
    values = torch.tensor([0.0, -0.0, float("inf"), -float("inf"), 1.0, -0.5])
    assert torch.equal(join(*split(values)).view(torch.int32), values.view(torch.int32))
    assert not split(values)[1].any()
    assert join(*split(torch.tensor([0x7FFFFFFF], dtype=torch.int32).view(torch.float32))).isnan().all()
