"""To save memory, a float32 weight is split into a bfloat16 and a *correction* byte, which together keep 16 bits."""

import torch

from swarm.vector.corrected import join, rounded, split


def round_trip(values: torch.Tensor) -> torch.Tensor:
    weights, correction = split(values)
    return join(weights, correction)


def test_values_keep_sixteen_bits_and_their_rounded_part_is_the_nearest() -> None:
    magnitudes = 10 ** torch.linspace(-20, 20, 200_000)
    values = torch.randn(200_000, generator=torch.Generator().manual_seed(0)) * magnitudes

    weights, correction = split(values)
    restored = join(weights, correction)

    assert ((restored - values).abs() <= values.abs() * 2**-16).all()
    assert torch.equal(torch.from_numpy(rounded(values.numpy())), restored), "`rounded` predicts the result"
    assert torch.equal(round_trip(restored), restored), "a second trip loses nothing more"
    distance_to_nearest_bfloat16 = (restored.bfloat16().float() - restored).abs()
    assert ((weights.float() - restored).abs() <= distance_to_nearest_bfloat16).all()


def test_values_that_bfloat16_can_hold_keep_their_bits_and_need_no_correction() -> None:
    values = torch.tensor([0.0, -0.0, float("inf"), -float("inf"), 1.0, -0.5])

    weights, correction = split(values)

    assert torch.equal(join(weights, correction).view(torch.int32), values.view(torch.int32))
    assert not correction.any()


def test_the_nan_that_would_overflow_when_rounded_up_stays_a_nan() -> None:
    nan_with_all_bits_set = torch.tensor([0x7FFFFFFF], dtype=torch.int32).view(torch.float32)

    assert round_trip(nan_with_all_bits_set).isnan().all()
