"""The initial state that `charter new` writes is the one that every peer computes from the charter."""

import json
import resource
from pathlib import Path

import numpy as np
import pytest

from peers.models.initial_state import initial_state
from swarm.chain.run import outer_rule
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
    reduce = Reduce(chunk_elements=1024)
    made = initial_state(CONFIG, 0, outer, reduce)
    zeros = outer_rule(outer).zero_state(made.base.size)
    assert state_digest(Grid(made.base.size, 1024), made.base, zeros).hex() == made.state_digest


def test_write_error_is_reported_and_leaves_no_partial_file(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        with pytest.raises(StateError, match=r"cannot write .*state0"):
            write_initial_weights(tmp_path / "run.state0.safetensors", np.zeros(10_000, np.float32))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not any(tmp_path.iterdir())
