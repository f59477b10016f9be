"""Founds a run that *adopts* a checkpoint, which means that the run continues to train that model."""

import asyncio
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import import_initial_weights
from swarm.storage.resume import read_initial_weights
from swarm.storage.store import DiskStore
from tests.command_line import tapestry


@dataclass(frozen=True)
class AdoptedRun:
    charter: Charter
    state: Path
    """The state folder of a peer that has joined before the first round."""
    base_N: Any
    """The initial weights, as one flat vector."""


def found_adopted_run(checkpoint: Path, folder: Path, *options: object) -> AdoptedRun:
    """Run `tapestry found --adopt` with these further options, and set up a peer's state folder below `folder`."""
    charter_path = folder / "run/charter.toml"
    tapestry("found", charter_path.parent, "--name", "x", "--adopt", checkpoint, "--open", *options)
    charter = files.read(charter_path).charter

    state = folder / "state"
    config = NodeConfig(join=(), state=str(state), charter=str(charter_path))
    asyncio.run(import_initial_weights(config, Run(charter), DiskStore(state), pytest.fail))
    shutil.copy(charter_path, state)
    Identity.generate().save(state / "identity.key")
    return AdoptedRun(charter, state, read_initial_weights(charter_path.with_suffix(".state0.safetensors")))
