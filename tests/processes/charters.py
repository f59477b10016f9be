"""Writes the keys, charters and passports of small runs with the commands that a founder would type."""

import json
from pathlib import Path

from tests.processes.commands import run_json
from tests.processes.credentials import TINY_MODEL

SHORT_ROUNDS = ("--sequence-length", 32, "--batch-size", 2, "--round-seconds", 1)
"""Options of `tapestry found` for small batches and rounds of one second."""
ANY_ROUND_COUNTS = ("--min-contributors", 1, "--single-update-may-cross")
"""Options of `tapestry charter new` with which a round needs the update of only one peer."""


def new_key(path: Path | str) -> str:
    """Write a new key file, and return its peer id."""
    return run_json("keys", "new", path)["peer_id"]


def write_model_config(folder: Path, **changes: object) -> Path:
    """Write the tiny Llama's configuration, with these changes, to `folder/model.json`."""
    path = folder / "model.json"
    path.write_text(json.dumps(TINY_MODEL | changes))
    return path


def write_open_charter(folder: Path, name: str, founder_key: Path, founder_id: str, *options: object) -> Path:
    """Write and sign `folder/charter.toml`, for an open run in one region. `options` go to `tapestry charter new`."""
    charter = folder / "charter.toml"
    run_json("charter", "new", charter, "--name", name, "--open", "--region=eu=DE", "--founder", founder_id, *options)
    run_json("charter", "sign", charter, "--identity", founder_key)
    return charter


def issue_passport(
    path: Path | str, *, charter: Path | str, member_key: Path | str, peer_id: str, country: str
) -> None:
    """Write the passport with which a member admits one of its peers."""
    issuer = ("--charter", charter, "--identity", member_key)
    run_json("passport", "issue", path, *issuer, "--peer", peer_id, "--jurisdiction", country)
