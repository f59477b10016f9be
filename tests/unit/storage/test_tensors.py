"""Tests that our safetensors reader and writer are compatible with the safetensors library."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarm.storage.tensors import open_vectors, safetensors_parts
from swarm.vector.grid import Readable

VECTORS = {"base": np.arange(1000, dtype=np.float32), "outer.0": np.linspace(-1, 1, 1000, dtype=np.float32)}
ENCODED = b"".join(safetensors_parts(VECTORS))
"""A file of `VECTORS`: eight bytes with the header's length, a JSON header, and the data."""


def assert_same_vectors(loaded: Mapping[str, Readable], expected: Mapping[str, np.ndarray]) -> None:
    assert loaded.keys() == expected.keys()
    for name, vector in expected.items():
        assert loaded[name][:].tobytes() == vector.tobytes()


def test_files_are_compatible_with_the_library_in_both_directions(tmp_path: Path) -> None:
    ours = tmp_path / "ours"
    theirs = tmp_path / "theirs"

    ours.write_bytes(ENCODED)
    save_file(VECTORS, theirs)

    assert_same_vectors(load_file(ours), VECTORS)
    assert_same_vectors(open_vectors(ours), VECTORS)
    assert_same_vectors(open_vectors(theirs), VECTORS)


@pytest.mark.parametrize("sizes", [(3,), (0, 5), (700, 700), (2_500_000, 1)], ids=str)
def test_library_reads_our_files_with_vectors_of_any_size(tmp_path: Path, sizes: tuple[int, ...]) -> None:
    vectors = {
        f"v{index}": np.random.default_rng(index).standard_normal(size).astype("<f4")
        for index, size in enumerate(sizes)
    }

    (tmp_path / "file").write_bytes(b"".join(safetensors_parts(vectors)))

    assert_same_vectors(load_file(tmp_path / "file"), vectors)


DAMAGED_FILES = {
    "empty": b"",
    "too short": ENCODED[:-1],
    "too long": ENCODED + b"0",
    "header is no JSON": ENCODED[:8] + b"[" + ENCODED[9:],
    "integer type": ENCODED.replace(b'"F32"', b'"I32"', 1),
    "wrong shape": ENCODED.replace(b"[1000]", b"[1001]", 1),
    "huge header length": b"\xff" * 8 + ENCODED[8:],
}


@pytest.mark.parametrize("damage", DAMAGED_FILES)
def test_damaged_file_is_refused(damage: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(DAMAGED_FILES[damage])

    with pytest.raises(ValueError, match=r"safetensors|header|length|float32"):
        open_vectors(tmp_path / "file")


def test_one_vector_is_opened_among_tensors_of_other_types(tmp_path: Path) -> None:
    path = tmp_path / "file"
    save_file(VECTORS | {"files/x": np.ones((3, 5), np.uint8)}, path, metadata={"by": "another program"})

    assert_same_vectors(open_vectors(path, only="base"), {"base": VECTORS["base"]})
    with pytest.raises(ValueError, match="float32"):
        open_vectors(path, only="files/x")
