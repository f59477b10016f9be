"""Fills a data folder, and runs `tapestry data` on it."""

from pathlib import Path

from typer.testing import CliRunner

from peers.cli.app import app
from tests.unit.peers.data.policies import write_policy


def fill(folder: Path, files: dict[str, bytes], *patterns: str) -> Path:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    if patterns:
        write_policy(folder, ("texts", "open", "shared-base", list(patterns)))
    return folder


def run(*words: object, code: int = 0) -> tuple[str, str]:
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == code, result.output
    return result.stdout, result.stderr
