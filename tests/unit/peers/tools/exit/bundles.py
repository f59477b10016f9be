"""Checks the bundle that a leaving peer takes home."""

from pathlib import Path
from tempfile import TemporaryDirectory

from peers.tools.exit.check import check_bundle
from swarm.chain.run import Run
from swarm.charter import files

MADE_AT = 1_750_000_000.0
"""When the bundle was made."""


def read_run(state: Path) -> Run:
    return Run(files.read(state / "charter.toml").charter)


def check_bundle_bytes(data: bytes, run: str) -> None:
    with TemporaryDirectory() as scratch:
        bundle = Path(scratch) / "bundle.tar"
        into = Path(scratch) / "into"
        bundle.write_bytes(data)
        into.mkdir()
        check_bundle(bundle, run, (), into)
