"""A cluster job's reader of safetensors files reads what the library reads, or else names the file and its fault.

Such a file has the length of its header in 8 bytes, the header in JSON, and then the data. The header gives each
tensor's dtype, shape and offsets in the data.
"""

import json
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
import safetensors.torch
import torch

from peers.cluster.boxes import map_safetensors
from peers.models.mapped import DTYPE_NAMES
from tests.long import example_count

LENGTH_BYTES = 8
ODD_SCALARS = (None, True, False, -1, 0, 1, 2.0, 2**62, 2**63, 2**64, "", "F32", "I8")
ODD_VALUES = (*ODD_SCALARS, [], {}, [-1], [[1]], [0, 2**62, 2**62])
TWO_FLOATS = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}
ONE_BYTE = {"dtype": "U8", "shape": [], "data_offsets": [0, 1]}


def build_file(header: object, data: bytes = bytes(8)) -> bytes:
    """Return a file's content. The header may be given as raw bytes, and is padded to a multiple of 8."""
    encoded_header = header if isinstance(header, bytes) else json.dumps(header).encode()
    encoded_header += b" " * (-len(encoded_header) % 8)
    return len(encoded_header).to_bytes(LENGTH_BYTES, "little") + encoded_header + data


def describe_tensors(tensors: dict[str, torch.Tensor]) -> dict[str, object]:
    """Return each tensor's dtype, shape and bytes, which compare exactly even for NaN."""
    descriptions: dict[str, object] = {}
    for name, tensor in tensors.items():
        raw_bytes = tensor.flatten().view(torch.uint8).tolist() if tensor.numel() else []
        descriptions[name] = (tensor.dtype, tensor.shape, raw_bytes)
    return descriptions


def generate_valid_file(rng: Random) -> bytes:
    """Return a file with one to four small tensors of random shapes and dtypes."""
    tensors = {}
    for number in range(rng.randint(1, 4)):
        shape = torch.Size(rng.choices(range(4), k=rng.randrange(3)))
        values = torch.tensor(rng.choices(range(99), k=shape.numel())).view(shape)
        tensors[f"w{number}"] = values.to(rng.choice(list(DTYPE_NAMES)))
    return safetensors.torch.save(tensors)


def flip_a_bit(content: bytes, rng: Random) -> bytes:
    damaged = bytearray(content)
    position = rng.randrange(len(content))
    damaged[position] ^= 1 << rng.randrange(8)
    return bytes(damaged)


def replace_some_bytes(content: bytes, rng: Random) -> bytes:
    position = rng.randint(0, len(content))
    inserted = rng.randbytes(rng.randrange(9))
    removed_count = rng.choice([0, 1, 8, 999])
    return content[:position] + inserted + content[position + removed_count :]


def pick_nested_item(container: Any, rng: Random) -> tuple[Any, Any]:
    """Return a dict or list at a random depth inside `container`, and one of its keys or indices."""
    keys = list(container) if isinstance(container, dict) else range(len(container))
    key = rng.choice(keys)
    item = container[key]
    has_children = isinstance(item, dict | list) and len(item) > 0
    if not has_children or rng.random() < 0.3:
        return container, key
    return pick_nested_item(item, rng)


def edit_the_header(content: bytes, rng: Random) -> bytes:
    """Replace, repeat or remove one value of the header."""
    data_start = LENGTH_BYTES + int.from_bytes(content[:LENGTH_BYTES], "little")
    header = json.loads(content[LENGTH_BYTES:data_start])

    container, key = pick_nested_item(header, rng)
    if rng.random() < 0.7:
        container[key] = rng.choice(ODD_VALUES)
    elif isinstance(container, list) and rng.random() < 0.5:
        container.append(container[key])
    else:
        del container[key]
    return build_file(header, content[data_start:])


@pytest.mark.parametrize("damage", [flip_a_bit, replace_some_bytes, edit_the_header])
def test_a_file_is_refused_or_read_as_by_the_library(tmp_path: Path, damage: Callable[[bytes, Random], bytes]) -> None:
    path = tmp_path / "file"
    seeds = range(example_count(400))
    refusals: list[str] = []

    for seed in seeds:
        rng = Random(seed)
        valid = generate_valid_file(rng)
        path.write_bytes(valid)
        assert describe_tensors(map_safetensors(path)) == describe_tensors(safetensors.torch.load(valid)), valid

        damaged = damage(valid, rng)
        path.write_bytes(damaged)
        try:
            tensors = describe_tensors(map_safetensors(path))
        except ValueError as error:
            refusals.append(str(error))
        else:
            assert tensors == describe_tensors(safetensors.torch.load(damaged)), damaged

    assert len(refusals) > len(seeds) / 2, "most of the damage should make a file invalid"
    assert all(refusal.startswith(f"{path} is damaged: ") for refusal in refusals)


DAMAGED_FILES_BY_CAUSE = {
    "empty": b"",
    "it ends inside its header": build_file({"w": TWO_FLOATS})[:20],
    "no JSON object": build_file([TWO_FLOATS]),
    "no JSON: .* while decoding a JSON array": build_file(b"[" * 10**5),
    "no JSON: 'utf-8'": build_file(b"\xff"),
    "w has no valid": build_file({"w": TWO_FLOATS | {"shape": [-1]}}),
    "v has no valid": build_file({"v": TWO_FLOATS | {"shape": [0, 2**62, 2**62], "data_offsets": [0, 0]}}, data=b""),
    "w has 8 bytes, and its shape needs 12": build_file({"w": TWO_FLOATS | {"shape": [3]}}),
    "w overlaps": build_file({"v": TWO_FLOATS, "w": TWO_FLOATS}),
    "it has 4 bytes of data, and its header names 8": build_file({"w": TWO_FLOATS}, data=bytes(4)),
    "it has 9 bytes of data": build_file({"w": TWO_FLOATS}, data=bytes(9)),
    # Floats at an odd offset are not aligned.
    "w cannot be mapped": build_file({"v": ONE_BYTE, "w": TWO_FLOATS | {"data_offsets": [1, 9]}}, data=bytes(9)),
}


@pytest.mark.parametrize("cause", DAMAGED_FILES_BY_CAUSE)
def test_a_refusal_names_its_cause(tmp_path: Path, cause: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(DAMAGED_FILES_BY_CAUSE[cause])

    with pytest.raises(ValueError, match=f"is damaged: .*{cause}"):
        map_safetensors(path)
