"""The compiled loops of the outer step give numpy's bits, on every instruction set and for every value."""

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
from tests.unit.vector.outer_cases import FIXTURE, fixture, inputs, make_rules

IS_COMPILED = outer.loops is not plain_outer
RULES = {"descend": (1, 1), "nesterov": (2, 3), "adamw": (3, 8)}
"""The number of vectors, and of constants."""
_EDGES = np.array([0.0, 1e-45, 1e-40, 2.0**-126, 1.0, 2.0**100, 3.4e38, np.inf], np.float32)


@pytest.fixture(scope="module", params=["installed", *TARGETS])
def compiled(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> ModuleType:
    if request.param == "installed":
        return outer.loops
    return build_extension(request.param, "_outer", tmp_path_factory.mktemp("outer"))


def values(rng: np.random.Generator, elements: int) -> Vector:
    """Equal shares of ordinary values, subnormal ones, any bits, and edges such as zeros and infinities."""
    ordinary_N = rng.standard_normal(elements, np.float32)
    any_N = rng.integers(0, 2**32, elements, np.uint32).view(np.float32)
    edges_N = np.copysign(rng.choice(_EDGES, elements), ordinary_N)
    return np.choose(rng.integers(0, 4, elements), [ordinary_N, ordinary_N * np.float32(1e-38), any_N, edges_N])


def bits_of(vectors: tuple[Vector, ...]) -> list[bytes]:
    """Return the bytes of each vector with all NaNs made equal, because IEEE 754 leaves their bits to the CPU."""
    return [np.where(np.isnan(each), np.float32("nan"), each).tobytes() for each in vectors]


def test_they_are_compiled_where_that_is_possible() -> None:
    assert IS_COMPILED or not CAN_COMPILE, "installing compiles swarm/vector/_outer.c; it must have failed"


@settings(max_examples=150, deadline=None)
@given(
    rule=st.sampled_from(sorted(RULES)),
    elements=st.integers(0, 700),
    block=st.sampled_from([None, 1, 7, 64, 128, 256]),
    is_in_place=st.booleans(),
    seed=st.integers(0, 2**32),
)
def test_compiled_and_numpy_loops_give_the_same_bits(
    compiled: ModuleType, rule: str, elements: int, block: int | None, is_in_place: bool, seed: int
) -> None:
    rng, (vectors, count) = np.random.default_rng(seed), RULES[rule]
    mean_N: Mean = values(rng, elements)
    if block is not None:
        bits_K = rng.choice(np.array([0, 0x0080, 0x3C12, 0x3F80, 0x6E01], np.uint16), -(-elements // block))
        mean_N = Quantised(rng.integers(-127, 128, elements, np.int8), block, bits_K)
    constants = rng.random(count, np.float32) * (rng.random(count) > 0.1)
    before = tuple(values(rng, elements) for _ in range(vectors))
    expected = tuple(map(np.empty_like, before))
    found = before if is_in_place else tuple(map(np.empty_like, before))
    getattr(plain_outer, rule)(mean_N, before, expected, constants)
    getattr(compiled, rule)(mean_N, before, found, constants)
    assert bits_of(found) == bits_of(expected)


@pytest.mark.parametrize("kind", ["ties", "floats", "codes"])
def test_a_momentum_in_bfloat16_has_the_bits_of_torch(compiled: ModuleType, kind: str) -> None:
    """For every bfloat16: as the old momentum, or as the upper half of a new one that is at or next to a tie."""
    rng = np.random.default_rng(0)
    halves_N = np.arange(6 * 2**16 + 3).astype(np.uint16)
    base_N = values(rng, halves_N.size)
    g_N = values(rng, halves_N.size)
    mean_N: Mean = g_N
    if kind == "ties":
        lower_N = np.repeat(np.array([0, 1, 0x7FFF, 0x8000, 0x8001, 0xFFFF, 0], np.uint32), 2**16)[: g_N.size]
        g_N.view(np.uint32)[:], halves_N[:] = halves_N.astype(np.uint32) << 16 | lower_N, 0
    elif kind == "codes":
        data = (codec := Int8Block(128)).encode(inputs(g_N.size, 2))
        mean_N = codec.parse(data, g_N.size)
        g_N = codec.decode(data, g_N.size)
    lr, momentum, lookahead = torch.from_numpy(constants := np.array([0.7, 0.9, 0.4], np.float32))
    m_N = torch.from_numpy(halves_N).view(torch.bfloat16).float() * momentum + torch.from_numpy(g_N)
    wanted_N = torch.from_numpy(base_N) - (m_N * lookahead + torch.from_numpy(g_N)) * lr
    for loops in (compiled, plain_outer):
        before = base_N.copy(), halves_N.copy()
        for after in (tuple(map(np.empty_like, before)), before):
            loops.nesterov(mean_N, before, after, constants)
            assert bits_of((after[0], from_bfloat16(after[1]))) == bits_of(
                (wanted_N.numpy(), m_N.bfloat16().float().numpy())
            )
            assert set(after[1][m_N.isnan().numpy()]) == {0x7FC0}, "one NaN on every CPU"


def test_each_build_computes_the_committed_bits(compiled: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outer, "loops", compiled)
    assert fixture() == json.loads(FIXTURE.read_text())


def test_numpy_computes_the_committed_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outer, "loops", plain_outer)
    assert fixture() == json.loads(FIXTURE.read_text())


@pytest.mark.parametrize("name", sorted(make_rules()))
@pytest.mark.parametrize("codec", [Int8Block(128), Int4Block(64)])
def test_a_mean_in_codes_gives_the_bits_of_the_decoded_one(name: str, codec: Int8Block | Int4Block) -> None:
    rule = make_rules()[name]
    elements = 1001
    data = codec.encode(inputs(elements, 2))
    before = tuple(np.abs(inputs(elements, 3 + number)) for number in range(1 + rule.vectors))
    found, expected = (tuple(map(np.empty_like, before)) for _ in range(2))
    rule.step(before[0], before[1:], codec.parse(data, elements), 3, found)
    mean_N = codec.decode(data, elements)
    rule.step(before[0], before[1:], mean_N, 3, expected := (mean_N, *expected[1:]))
    assert bits_of(found) == bits_of(expected)


@pytest.mark.skipif(not IS_COMPILED, reason="the plain loops have numpy's own errors")
def test_mismatched_buffers_are_refused() -> None:
    x_N = np.zeros(256, np.float32)
    lr = np.ones(1, np.float32)
    fixed_N = np.frombuffer(bytes(1024), np.float32)
    codes_N = np.zeros(256, np.int8)
    bits_K = np.zeros(2, np.uint16)
    for arguments in (
        (x_N[1:], (x_N,), (x_N,), lr),
        (x_N, (x_N,), (x_N[1:],), lr),
        (x_N, (x_N, x_N), (x_N,), lr),
        (x_N, (x_N,), (x_N,), lr[:0]),
        (x_N, (x_N,), (fixed_N,), lr),
        (x_N, (np.zeros(512, np.float32)[::2],), (x_N,), lr),
        (Quantised(codes_N, 128, bits_K[:1]), (x_N,), (x_N,), lr),
        (Quantised(codes_N, 0, bits_K), (x_N,), (x_N,), lr),
        (Quantised(codes_N[1:], 128, bits_K), (x_N,), (x_N,), lr),
    ):
        with pytest.raises(ValueError, match=r"buffer \d has|a block needs|writes 1 vectors|read-only|contiguous"):
            outer.loops.descend(*arguments)
    halves_N = np.zeros(256, np.uint16)
    for old_N, new_N in ((halves_N, x_N), (x_N, halves_N), (halves_N[1:], halves_N), (x_N[:128], x_N[:128])):
        with pytest.raises(ValueError, match=r"buffer \d has"):
            outer.loops.nesterov(x_N, (x_N, old_N), (x_N, new_N), np.ones(3, np.float32))


@pytest.mark.skipif(not CAN_COMPILE, reason="needs a C compiler and Python's headers")
def test_a_build_with_fast_math_fails(tmp_path: Path) -> None:
    with pytest.raises(subprocess.CalledProcessError) as failure:
        compile_into(tmp_path, extension_source("_outer"), "-ffast-math")
    assert b"IEEE 754" in failure.value.stderr
