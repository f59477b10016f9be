"""Tests the initial state that a founder creates for a run: its digest, and a failure to write its file.

The state is the model's weights (the *base*) together with the outer optimizer's vectors, which start at zero.
"""

import json
import resource
from pathlib import Path

import numpy as np
import pytest

from peers.models.initial_state import initial_state
from swarm.charter.components import outer_rule
from swarm.charter.manifest import AdamW, Nesterov, Outer, Reduce
from swarm.errors import StateError
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid
from tests.initial_weights import write_initial_weights

CONFIG = json.dumps(
    {
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "max_position_embeddings": 64,
    }
)


@pytest.mark.parametrize(
    "outer",
    [Nesterov(lr=0.7, momentum=0.9), Nesterov(lr=1.0, momentum=0.0), AdamW(), Nesterov(state_dtype="bfloat16")],
    ids=["momentum", "plain", "adamw", "bfloat16"],
)
def test_digest_covers_the_outer_optimizer_state(outer: Outer) -> None:
    chunk_elements = 1024
    seed = 0

    state = initial_state(CONFIG, seed, outer, Reduce(chunk_elements=chunk_elements))

    optimizer_vectors = outer_rule(outer).zero_state(state.base.size)
    expected_digest = state_digest(Grid(state.base.size, chunk_elements), state.base, optimizer_vectors)
    assert state.state_digest == expected_digest.hex()


def test_write_error_is_reported_and_leaves_no_partial_file(tmp_path: Path) -> None:
    # A limit on the size of files stands in for a full disk.
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    _, hard_limit = limits
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, hard_limit))

    try:
        with pytest.raises(StateError, match=r"cannot write .*state0"):
            write_initial_weights(tmp_path / "run.state0.safetensors", np.zeros(10_000, np.float32))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert not any(tmp_path.iterdir())
