"""Damaged files for a cluster job's reader: it reads what the safetensors library reads, or names file and cause."""

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import torch as library

from peers.cluster.boxes import map_safetensors
from peers.models.mapped import DTYPE_NAMES
from tests.long import example_count

ODD = None, True, False, -1, 0, 1, 2.0, 2**62, 2**63, 2**64, "", "F32", "I8", [], {}, [-1], [[1]], [0, 2**62, 2**62]
GOOD = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}
BYTE = {"dtype": "U8", "shape": [], "data_offsets": [0, 1]}


def file_of(header: object, data: bytes = bytes(8)) -> bytes:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text + data


def bits(tensors: dict[str, torch.Tensor]) -> dict[str, object]:
    return {
        name: (each.dtype, each.shape, each.numel() and each.flatten().view(torch.uint8).tolist())
        for name, each in tensors.items()
    }


def sound_file(chance: random.Random) -> bytes:
    shapes = (torch.Size(chance.choices(range(4), k=chance.randrange(3))) for _ in range(chance.randint(1, 4)))
    values = (torch.tensor(chance.choices(range(99), k=shape.numel())).view(shape) for shape in shapes)
    return library.save({f"w{n}": each.to(chance.choice([*DTYPE_NAMES])) for n, each in enumerate(values)})


def flipped(content: bytes, chance: random.Random) -> bytes:
    at = chance.randrange(len(content))
    return content[:at] + bytes([content[at] ^ 1 << chance.randrange(8)]) + content[at + 1 :]


def spliced(content: bytes, chance: random.Random) -> bytes:
    at = chance.randint(0, len(content))
    return content[:at] + chance.randbytes(chance.randrange(9)) + content[at + chance.choice([0, 1, 8, 999]) :]


def edited(content: bytes, chance: random.Random) -> bytes:
    """One value of the header, at any depth, is replaced, removed or repeated."""
    first = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:first])
    owner: Any = header
    while True:
        key = chance.choice([*owner] if isinstance(owner, dict) else range(len(owner)))
        if not (owner[key] and isinstance(owner[key], dict | list)) or chance.random() < 0.3:
            break
        owner = owner[key]
    if chance.random() < 0.7:
        owner[key] = chance.choice(ODD)
    elif isinstance(owner, list) and chance.random() < 0.5:
        owner.append(owner[key])
    else:
        del owner[key]
    return file_of(header, content[first:])


@pytest.mark.parametrize("damage", [flipped, spliced, edited])
def test_a_file_is_refused_or_read_as_by_the_library(
    tmp_path: Path, damage: Callable[[bytes, random.Random], bytes]
) -> None:
    path = tmp_path / "file"
    refusals = list[str]()
    seeds = range(example_count(400))
    for chance in map(random.Random, seeds):
        path.write_bytes(content := sound_file(chance))
        assert bits(map_safetensors(path)) == bits(library.load(content)), content
        path.write_bytes(content := damage(content, chance))
        try:
            found = bits(map_safetensors(path))
        except ValueError as error:
            refusals.append(str(error))
        else:
            assert found == bits(library.load(content)), content
    assert len(refusals) > len(seeds) / 2
    assert all(each.startswith(f"{path} is damaged: ") for each in refusals)


CAUSES = {
    "empty": b"",
    "it ends inside its header": file_of({"w": GOOD})[:20],
    "no JSON object": file_of([GOOD]),
    "no JSON: maximum recursion": file_of(b"[" * 10**5),
    "no JSON: 'utf-8'": file_of(b"\xff"),
    "w has no valid": file_of({"w": GOOD | {"shape": [-1]}}),
    "v has no valid": file_of({"v": GOOD | {"shape": [0, 2**62, 2**62], "data_offsets": [0, 0]}}, b""),
    "w has 8 bytes, and its shape needs 12": file_of({"w": GOOD | {"shape": [3]}}),
    "w overlaps": file_of({"v": GOOD, "w": GOOD}),
    "it has 4 bytes of data, and its header names 8": file_of({"w": GOOD}, bytes(4)),
    "it has 9 bytes of data": file_of({"w": GOOD}, bytes(9)),
    "w cannot be mapped": file_of({"v": BYTE, "w": GOOD | {"data_offsets": [1, 9]}}, bytes(9)),
}


@pytest.mark.parametrize("cause", CAUSES)
def test_a_refusal_names_its_cause(tmp_path: Path, cause: str) -> None:
    (path := tmp_path / "file").write_bytes(CAUSES[cause])
    with pytest.raises(ValueError, match=f"is damaged: .*{cause}"):
        map_safetensors(path)
