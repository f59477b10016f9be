"""Charters of large models, for tests that predict what a run needs of a machine. No weights exist for them."""

from pathlib import Path

from msgspec.structs import replace

from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from tests.unit.charter import samples

BILLION = 10**9


def large_charter(parameters: int = BILLION, config_json: str = "") -> Charter:
    """Return the sample charter, with a model of this size."""
    model = Model(config_json=config_json, parameters=parameters, schema_digest="a" * 64, state_digest="b" * 64)
    return replace(samples.charter(), model=model)


def change_training(charter: Charter, **fields: object) -> Charter:
    return replace(charter, training=replace(charter.training, **fields))


def write_signed_charter(folder: Path, charter: Charter) -> Path:
    """Write `charter.toml`, signed by two of the sample founders, and return its path."""
    path = folder / "charter.toml"
    files.write(path, samples.signed_charter(charter, *samples.FOUNDERS[:2]))
    return path
