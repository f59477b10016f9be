"""Charters of large models."""

from pathlib import Path

import msgspec

from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from tests.unit.charter import samples

BILLION = 10**9


def large_charter(parameters: int = BILLION, config_json: str = "") -> Charter:
    model = Model(config_json=config_json, parameters=parameters, schema_digest="a" * 64, state_digest="b" * 64)
    return msgspec.structs.replace(samples.charter(), model=model)


def write_signed_charter(folder: Path, charter: Charter) -> Path:
    path = folder / "charter.toml"
    files.write(path, samples.signed_charter(charter, *samples.FOUNDERS[:2]))
    return path
