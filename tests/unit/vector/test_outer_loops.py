"""The compiled loops of the outer step give numpy's bits, on every instruction set and for every value.

A loop is called as `loop(mean, inputs, outputs, constants)`. The round's mean update is either float32 or `Quantised`.
The inputs are the Shared Base and the optimizer's state vectors, and the outputs may be the same arrays.
"""

import json
import subprocess
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.vector import outer
from swarm.vector.bfloat16 import from_bfloat16
from swarm.vector.blocks import Int4Block, Int8Block
from swarm.vector.fallback import outer as plain_outer
from swarm.vector.fallback.outer import Mean
from swarm.vector.grid import Quantised, Vector
from tests.extensions import CAN_COMPILE, TARGETS, build_extension, compile_into, extension_source
from tests.unit.vector.arrays import count_blocks
from tests.unit.vector.outer_cases import PINNED_BITS_FILE, RULES, compute_pinned_bits, portable_values

IS_COMPILED = outer.loops is not plain_outer
VECTOR_COUNTS = {"descend": 1, "nesterov": 2, "adamw": 3}
CONSTANT_COUNTS = {"descend": 1, "nesterov": 3, "adamw": 8}
EDGE_VALUES = np.array([0.0, 1e-45, 1e-40, 2.0**-126, 1.0, 2.0**100, 3.4e38, np.inf], np.float32)
SCALE_BITS = np.array([0, 0x0080, 0x3C12, 0x3F80, 0x6E01], np.uint16)
"""Scales of quantised blocks as bfloat16: zero, the smallest normal one, a small one, 1.0 and a huge one."""
BFLOAT16_NAN = 0x7FC0


@pytest.fixture(scope="module", params=["installed", *TARGETS])
def compiled(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> ModuleType:
    if request.param == "installed":
        return outer.loops
    return build_extension(request.param, "_outer", tmp_path_factory.mktemp("outer"))


def awkward_values(rng: np.random.Generator, elements: int) -> Vector:
    """Return equal shares of ordinary values, subnormal ones, random bits, and edges such as zeros and infinities."""
    ordinary = rng.standard_normal(elements, np.float32)
    random_bits = rng.integers(0, 2**32, elements, np.uint32).view(np.float32)
    edges = np.copysign(rng.choice(EDGE_VALUES, elements), ordinary)
    return np.choose(rng.integers(0, 4, elements), [ordinary, ordinary * np.float32(1e-38), random_bits, edges])


def empty_outputs(inputs: tuple[np.ndarray, ...]) -> tuple[np.ndarray, ...]:
    return tuple(np.empty_like(vector) for vector in inputs)


def comparable_bits(*vectors: Vector) -> list[bytes]:
    """Return the bytes of each vector with all NaNs made equal, because IEEE 754 leaves their bits to the CPU."""
    return [np.where(np.isnan(vector), np.float32("nan"), vector).tobytes() for vector in vectors]


def test_they_are_compiled_where_that_is_possible() -> None:
    assert IS_COMPILED or not CAN_COMPILE, "installing compiles swarm/vector/_outer.c; it must have failed"


@settings(max_examples=150, deadline=None)
@given(
    loop_name=st.sampled_from(sorted(VECTOR_COUNTS)),
    elements=st.integers(0, 700),
    block=st.sampled_from([None, 1, 7, 64, 128, 256]),
    is_in_place=st.booleans(),
    seed=st.integers(0, 2**32),
)
def test_compiled_and_numpy_loops_give_the_same_bits(
    compiled: ModuleType, loop_name: str, elements: int, block: int | None, is_in_place: bool, seed: int
) -> None:
    rng = np.random.default_rng(seed)
    mean: Mean = awkward_values(rng, elements)
    if block is not None:
        scales = rng.choice(SCALE_BITS, count_blocks(elements, block))
        mean = Quantised(rng.integers(-127, 128, elements, np.int8), block, scales)
    constants = rng.random(CONSTANT_COUNTS[loop_name], np.float32)
    constants[rng.random(constants.size) <= 0.1] = 0
    inputs = tuple(awkward_values(rng, elements) for _ in range(VECTOR_COUNTS[loop_name]))
    expected = empty_outputs(inputs)
    outputs = inputs if is_in_place else empty_outputs(inputs)

    getattr(plain_outer, loop_name)(mean, inputs, expected, constants)
    getattr(compiled, loop_name)(mean, inputs, outputs, constants)

    assert comparable_bits(*outputs) == comparable_bits(*expected)


@pytest.mark.parametrize("mean_kind", ["ties", "floats", "codes"])
def test_a_momentum_in_bfloat16_has_the_bits_of_torch(compiled: ModuleType, mean_kind: str) -> None:
    # The old momentum runs through every bfloat16 six times, and a little more.
    rng = np.random.default_rng(0)
    elements = 6 * 2**16 + 3
    momentum_bits = np.arange(elements).astype(np.uint16)
    base = awkward_values(rng, elements)
    gradient = awkward_values(rng, elements)
    mean: Mean = gradient
    if mean_kind == "ties":
        # Without old momentum, the new one is the gradient, which is every bfloat16 with these lower halves.
        lower_halves = np.repeat(np.array([0, 1, 0x7FFF, 0x8000, 0x8001, 0xFFFF, 0], np.uint32), 2**16)[:elements]
        gradient.view(np.uint32)[:] = momentum_bits.astype(np.uint32) << 16 | lower_halves
        momentum_bits[:] = 0
    elif mean_kind == "codes":
        codec = Int8Block(128)
        data = codec.encode(portable_values(elements, seed=2))
        mean = codec.parse(data, elements)
        gradient = codec.decode(data, elements)

    constants = np.array([0.7, 0.9, 0.4], np.float32)
    lr, decay, lookahead = torch.from_numpy(constants)
    new_momentum = torch.from_numpy(momentum_bits).view(torch.bfloat16).float() * decay + torch.from_numpy(gradient)
    new_base = torch.from_numpy(base) - (new_momentum * lookahead + torch.from_numpy(gradient)) * lr
    expected = comparable_bits(new_base.numpy(), new_momentum.bfloat16().float().numpy())

    for loops in (compiled, plain_outer):
        inputs = (base.copy(), momentum_bits.copy())
        for outputs in (empty_outputs(inputs), inputs):
            loops.nesterov(mean, inputs, outputs, constants)

            base_out, momentum_out = outputs
            assert comparable_bits(base_out, from_bfloat16(momentum_out)) == expected
            assert set(momentum_out[new_momentum.isnan().numpy()]) == {BFLOAT16_NAN}, "every CPU stores the same NaN"


def test_each_build_computes_the_committed_bits(compiled: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outer, "loops", compiled)

    assert compute_pinned_bits() == json.loads(PINNED_BITS_FILE.read_text())


def test_numpy_computes_the_committed_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outer, "loops", plain_outer)

    assert compute_pinned_bits() == json.loads(PINNED_BITS_FILE.read_text())


@pytest.mark.parametrize("name", sorted(RULES))
@pytest.mark.parametrize("codec", [Int8Block(128), Int4Block(64)])
def test_a_quantised_mean_gives_the_bits_of_the_decoded_one(name: str, codec: Int8Block | Int4Block) -> None:
    rule = RULES[name]
    elements = 1001
    round_number = 3
    data = codec.encode(portable_values(elements, seed=2))
    base = np.abs(portable_values(elements, seed=3))
    state = tuple(np.abs(portable_values(elements, seed=4 + index)) for index in range(rule.vectors))
    decoded_mean = codec.decode(data, elements)
    from_codes = empty_outputs((base, *state))
    from_floats = (decoded_mean, *empty_outputs(state))  # the new base may overwrite the mean

    rule.step(base, state, codec.parse(data, elements), round_number, from_codes)
    rule.step(base, state, decoded_mean, round_number, from_floats)

    assert comparable_bits(*from_codes) == comparable_bits(*from_floats)


@pytest.mark.skipif(not IS_COMPILED, reason="the plain loops have numpy's own errors")
def test_mismatched_buffers_are_refused() -> None:
    vector = np.zeros(256, np.float32)
    codes = np.zeros(256, np.int8)
    scales = np.zeros(2, np.uint16)
    valid = {"mean": vector, "inputs": (vector,), "outputs": (vector,), "constants": np.ones(1, np.float32)}
    mistakes = [
        {"mean": vector[1:]},
        {"outputs": (vector[1:],)},
        {"inputs": (vector, vector)},
        {"constants": np.ones(0, np.float32)},
        {"outputs": (np.frombuffer(vector.tobytes(), np.float32),)},  # read-only
        {"inputs": (np.zeros(512, np.float32)[::2],)},  # not contiguous
        {"mean": Quantised(codes, 128, scales[:1])},
        {"mean": Quantised(codes, 0, scales)},
        {"mean": Quantised(codes[1:], 128, scales)},
    ]

    for mistake in mistakes:
        arguments = valid | mistake
        with pytest.raises(ValueError, match=r"buffer \d has|a block needs|writes 1 vectors|read-only|contiguous"):
            outer.loops.descend(*arguments.values())


@pytest.mark.skipif(not IS_COMPILED, reason="the plain loops have numpy's own errors")
def test_momentum_of_mixed_types_or_wrong_length_is_refused() -> None:
    floats = np.zeros(256, np.float32)
    bfloats = np.zeros(256, np.uint16)
    old_and_new_momenta = [(bfloats, floats), (floats, bfloats), (bfloats[1:], bfloats), (floats[:128], floats[:128])]

    for old, new in old_and_new_momenta:
        with pytest.raises(ValueError, match=r"buffer \d has"):
            outer.loops.nesterov(floats, (floats, old), (floats, new), np.ones(3, np.float32))


@pytest.mark.skipif(not CAN_COMPILE, reason="needs a C compiler and Python's headers")
def test_a_build_with_fast_math_fails(tmp_path: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError) as failure:
        compile_into(tmp_path, extension_source("_outer"), "-ffast-math")

    assert b"IEEE 754" in failure.value.stderr
