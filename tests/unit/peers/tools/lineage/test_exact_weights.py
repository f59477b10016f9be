"""Tests the comparison of a float32 model folder with a state digest, which needs no copy of the base."""

import json
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from peers.models.weights import flatten_parameters, load_model
from peers.tools.lineage.exact_weights import compare_with_digest
from peers.tools.lineage.weights import BASE_NAME, NAMED_NAME
from swarm.chain.run import Run
from swarm.errors import LineageError
from swarm.storage.disk import replace_file
from swarm.storage.tensors import safetensors_parts
from swarm.vector.digest import merkle_root, state_leaves
from tests.legacy_charters import legacy_charter
from tests.unit.peers.models.architectures import write_tiny_checkpoint


def compare(folder: Path, base_N: np.ndarray, **model_fields: object) -> bool:
    """Compare a folder with the state of a run that has this base, and some momentum."""
    charter = legacy_charter(3, elements=base_N.size)
    run = Run(replace(charter, model=replace(charter.model, **model_fields)))
    leaves = state_leaves(run.grid, base_N, (np.ones_like(base_N),))
    return compare_with_digest(folder, run, merkle_root(leaves), leaves[run.grid.chunks :])


@pytest.mark.parametrize(("name", "named_tensors"), [(BASE_NAME, False), (NAMED_NAME, True)])
def test_every_element_counts_although_tensors_and_chunks_end_in_other_places(
    name: str, named_tensors: bool, tmp_path: Path
) -> None:
    base_N = np.arange(1300, dtype=np.float32)
    tensors = {"a": base_N[:700], "b": base_N[700:703], "c": base_N[703:]}
    replace_file(tmp_path / name, safetensors_parts(tensors))
    changed_N = base_N.copy()
    changed_N[701] += 1

    assert compare(tmp_path, base_N, named_tensors=named_tensors)
    for other_N in (changed_N, base_N[:-1]):
        with pytest.raises(LineageError, match="are not the Shared Base"):
            compare(tmp_path, other_N, named_tensors=named_tensors)


@pytest.mark.parametrize("architecture", ["gpt2", "qwen3_moe"])
def test_tied_and_fused_tensors_are_compared_as_the_model_has_them(architecture: str, tmp_path: Path) -> None:
    model = load_model(write_tiny_checkpoint(architecture, tmp_path / "original"))
    model.save_pretrained(tmp_path / "float32")

    assert compare(
        tmp_path / "float32", flatten_parameters(model), config_json=json.dumps({"model_type": architecture})
    )
