"""Tests that our safetensors reader and writer are compatible with the safetensors library."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarm.storage.tensors import open_vectors, safetensors_parts
from swarm.vector.grid import Readable

VECTORS = {"base": np.arange(1000, dtype=np.float32), "outer.0": np.linspace(-1, 1, 1000, dtype=np.float32)}


def same(found: Mapping[str, Readable]) -> bool:
    return found.keys() == VECTORS.keys() and all(np.array_equal(found[name][:], VECTORS[name]) for name in VECTORS)


def test_files_are_compatible_with_the_library_in_both_directions(tmp_path: Path) -> None:
    ours = tmp_path / "ours"
    theirs = tmp_path / "theirs"
    ours.write_bytes(b"".join(safetensors_parts(VECTORS)))
    save_file(VECTORS, theirs)
    assert same(load_file(ours))
    assert same(open_vectors(ours))
    assert same(open_vectors(theirs))


@pytest.mark.parametrize("damage", ["empty", "short", "long", "header", "dtype", "shape", "length"])
def test_damaged_file_is_refused(damage: str, tmp_path: Path) -> None:
    data = b"".join(safetensors_parts(VECTORS))
    bad = {
        "empty": b"",
        "short": data[:-1],
        "long": data + b"0",
        "header": data[:8] + b"[" + data[9:],
        "dtype": data.replace(b'"F32"', b'"I32"', 1),
        "shape": data.replace(b"[1000]", b"[1001]", 1),
        "length": b"\xff" * 8 + data[8:],
    }[damage]
    (tmp_path / "file").write_bytes(bad)
    with pytest.raises(ValueError, match=r"safetensors|header|length|float32"):
        open_vectors(tmp_path / "file")


def test_one_vector_is_opened_among_tensors_of_other_types(tmp_path: Path) -> None:
    save_file(VECTORS | {"files/x": np.ones((3, 5), np.uint8)}, tmp_path / "file", metadata={"by": "another program"})
    (found,) = open_vectors(tmp_path / "file", only="base").values()
    assert np.array_equal(found[:], VECTORS["base"])
    with pytest.raises(ValueError, match="float32"):
        open_vectors(tmp_path / "file", only="files/x")
