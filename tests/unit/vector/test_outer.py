"""The outer step, which moves the Shared Base by a round's mean update, gives every peer exactly the same bits.

`fixtures/outer_bits.json` holds the bits that one machine has computed, so a CPU that disagrees fails here. To write it
anew after a deliberate change of a rule: python -m tests.unit.vector.test_outer
"""

import json
from collections.abc import Callable
from fractions import Fraction

import numpy as np
import pytest
import torch

from swarm.errors import TapestryError
from swarm.vector.outer import AdamWRule, NesterovRule
from tests.unit.vector.outer_cases import (
    PINNED_BITS_FILE,
    ROUNDS,
    RULES,
    compute_pinned_bits,
    initial_base,
    mean_update,
    portable_values,
    run_rounds,
    zero_state,
)

FOR_NESTEROV_AND_ADAMW = pytest.mark.parametrize("name", ["nesterov", "adamw"])


def f32(value: float) -> float:
    """A float64 result rounded to float32.

    For one addition, product, quotient or square root of float32 values this is the correctly rounded float32
    result: 53 bits are more than twice 24 bits plus one (Figueroa, "When is double rounding innocuous?").
    """
    return float(np.float32(value))


def reference_nesterov(base: float, gradient: float, m: float) -> list[float]:
    """Return one element's new base and momentum under `RULES["nesterov"]`, rounding after every operation."""
    lr = f32(0.7)
    momentum = f32(0.9)
    m = f32(f32(momentum * m) + gradient)
    direction = f32(f32(momentum * m) + gradient)
    return [f32(base - f32(lr * direction)), m]


def reference_adamw(base: float, gradient: float, m: float, v: float) -> list[float]:
    """Return one element's new base and moments in round 3 of `RULES["adamw"]`, rounding after every operation."""
    lr = 1e-2
    beta1 = 0.9
    beta2 = 0.95
    m = f32(f32(f32(beta1) * m) + f32(f32(1 - beta1) * gradient))
    v = f32(f32(f32(beta2) * v) + f32(f32(f32(1 - beta2) * gradient) * gradient))

    m_correction = 1 - beta1 * beta1 * beta1
    v_correction = 1 - beta2 * beta2 * beta2
    corrected_root = f32(f32(v**0.5) / f32(v_correction**0.5))
    denominator = f32(corrected_root + f32(1e-8))
    step = f32(f32(lr / m_correction) * f32(m / denominator))
    decayed_base = f32(base * f32(1 - lr * 0.1))
    return [f32(decayed_base - step), m, v]


def to_bytes(vectors: list[np.ndarray]) -> list[bytes]:
    return [vector.tobytes() for vector in vectors]


@pytest.mark.parametrize(("name", "reference"), [("nesterov", reference_nesterov), ("adamw", reference_adamw)])
def test_every_operation_is_rounded_on_its_own(name: str, reference: Callable[..., list[float]]) -> None:
    rule = RULES[name]
    base = portable_values(400, seed=1)
    mean = portable_values(400, seed=2)
    state = tuple(np.abs(portable_values(400, seed=3 + index)) for index in range(rule.vectors))
    inputs_by_element = np.column_stack([base, mean, *state]).tolist()

    rule.step(base, state, mean, 3)

    outputs_by_element = np.column_stack([base, *state]).tolist()
    assert outputs_by_element == [reference(*inputs) for inputs in inputs_by_element]


def test_a_fused_multiply_add_would_show() -> None:
    """The test above would prove nothing, unless its data tell one rounding from two."""
    momentum = f32(0.9)
    differences = 0

    for m, gradient in zip(portable_values(400, seed=3).tolist(), portable_values(400, seed=2).tolist(), strict=True):
        rounded_once = f32(float(Fraction(momentum) * Fraction(m) + Fraction(gradient)))
        rounded_twice = f32(f32(momentum * m) + gradient)
        if rounded_once != rounded_twice:
            differences += 1

    assert differences > 3


@FOR_NESTEROV_AND_ADAMW
def test_matches_torch(name: str) -> None:
    elements = 5000
    parameter = torch.nn.Parameter(torch.from_numpy(initial_base(elements)))
    if name == "nesterov":
        optimizer = torch.optim.SGD([parameter], lr=0.7, momentum=0.9, nesterov=True)
    else:
        optimizer = torch.optim.AdamW([parameter], lr=1e-2, betas=(0.9, 0.95), eps=1e-8, weight_decay=0.1)
    for round_number in range(1, ROUNDS + 1):
        parameter.grad = torch.from_numpy(mean_update(elements, round_number))
        optimizer.step()

    base, *_ = run_rounds(RULES[name], elements)

    np.testing.assert_allclose(base, parameter.detach().numpy(), rtol=2e-6, atol=2e-6)


@FOR_NESTEROV_AND_ADAMW
@pytest.mark.parametrize("chunk_elements", [1, 3, 7, 16, 31, 64, 255])
def test_bits_do_not_depend_on_the_chunk_size(name: str, chunk_elements: int) -> None:
    at_once = run_rounds(RULES[name], elements=517)
    in_chunks = run_rounds(RULES[name], elements=517, chunk_elements=chunk_elements)

    assert to_bytes(in_chunks) == to_bytes(at_once)


@FOR_NESTEROV_AND_ADAMW
def test_bits_do_not_depend_on_the_chunk_size_of_vectors_that_are_processed_in_tiles(name: str) -> None:
    at_once = run_rounds(RULES[name], elements=100_003)
    in_chunks = run_rounds(RULES[name], elements=100_003, chunk_elements=40_009)

    assert to_bytes(in_chunks) == to_bytes(at_once)


@FOR_NESTEROV_AND_ADAMW
@pytest.mark.parametrize("offset", range(17))
def test_bits_do_not_depend_on_alignment(name: str, offset: int) -> None:
    rule = RULES[name]
    elements = 203
    # Each vector begins at another distance from a cache line.
    vectors = []
    for index, row in enumerate(np.zeros((2 + rule.vectors, 256), np.float32)):
        start = (offset + 5 * index) % 17
        vectors.append(row[start : start + elements])
    base, mean, *state = vectors

    base[:] = initial_base(elements)
    for round_number in range(1, ROUNDS + 1):
        mean[:] = mean_update(elements, round_number)
        rule.step(base, tuple(state), mean, round_number)

    assert to_bytes([base, *state]) == to_bytes(run_rounds(rule, elements))


def test_this_cpu_computes_the_committed_bits() -> None:
    assert compute_pinned_bits() == json.loads(PINNED_BITS_FILE.read_text())


@pytest.mark.parametrize("name", RULES)
def test_the_mean_is_only_read(name: str) -> None:
    mean = portable_values(40, seed=1)
    mean.flags.writeable = False

    RULES[name].step(portable_values(40, seed=2), zero_state(RULES[name], 40), mean, 1)

    assert mean.tobytes() == portable_values(40, seed=1).tobytes()


@pytest.mark.parametrize("name", RULES)
def test_numpy_error_settings_do_not_make_the_step_raise(name: str) -> None:
    overflows_and_underflows = np.array([1e30, 1e-42], np.float32)

    with np.errstate(all="raise"):
        RULES[name].step(np.ones(2, np.float32), zero_state(RULES[name], 2), overflows_and_underflows, 1)


def test_a_cpu_that_flushes_subnormals_to_zero_is_refused() -> None:
    rule = RULES["nesterov"]
    base = np.ones(4, np.float32)
    if not torch.set_flush_denormal(True):
        pytest.skip("this CPU cannot flush subnormals")

    try:
        with pytest.raises(TapestryError, match="subnormal"):
            rule.step(base, zero_state(rule, 4), base.copy(), 1)
    finally:
        torch.set_flush_denormal(False)

    assert base.tolist() == [1, 1, 1, 1]


@pytest.mark.parametrize("lr", [0.0, -1.0, float("nan"), float("inf")])
def test_nonsense_rates_are_refused(lr: float) -> None:
    with pytest.raises(ValueError, match="learning rate"):
        NesterovRule(lr=lr, momentum=0.9)
    with pytest.raises(ValueError, match="learning rate"):
        AdamWRule(lr=lr, beta1=0.9, beta2=0.95, eps=1e-8, weight_decay=0.1)


def test_nonsense_constants_are_refused() -> None:
    with pytest.raises(ValueError, match="momentum"):
        NesterovRule(lr=1.0, momentum=1.0)
    with pytest.raises(ValueError, match="beta2"):
        AdamWRule(lr=1e-3, beta1=0.9, beta2=1.0, eps=1e-8, weight_decay=0.1)
    with pytest.raises(ValueError, match="eps"):
        AdamWRule(lr=1e-3, beta1=0.9, beta2=0.9, eps=0, weight_decay=0.1)
    with pytest.raises(ValueError, match="weight_decay"):
        AdamWRule(lr=0.5, beta1=0.9, beta2=0.9, eps=1e-8, weight_decay=2.0)


@pytest.mark.parametrize(("peers", "rate"), [(1, 1.0), (4.5, 1.4), (8, 1.8), (1000, 1.8)])
def test_the_rate_rises_linearly_from_one_to_its_full_value(peers: float, rate: float) -> None:
    rule = NesterovRule(lr=1.8, momentum=0.0, full_lr_peers=8)
    base = np.zeros(3, np.float32)

    rule.step(base, (), np.ones(3, np.float32), 1, peers=peers)

    assert base.tolist() == [-f32(rate)] * 3


@pytest.mark.parametrize("full_lr_peers", [0, 1])
def test_rate_ignores_the_peer_count_if_one_peer_gets_the_full_rate(full_lr_peers: int) -> None:
    rule = NesterovRule(lr=0.7, momentum=0.9, full_lr_peers=full_lr_peers)

    assert {rule.rate(peers) for peers in (0.999, 1.0, 50.0)} == {0.7}


if __name__ == "__main__":
    PINNED_BITS_FILE.write_text(json.dumps(compute_pinned_bits(), indent=1) + "\n")
