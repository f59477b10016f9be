"""Helps to check an exit bundle, the archive that a leaving peer takes home."""

from pathlib import Path
from tempfile import TemporaryDirectory

from peers.tools.exit.check import check_bundle
from swarm.chain.run import Run
from swarm.charter import files

BUNDLE_TIME_S = 1_750_000_000.0
"""When the tests' bundle was made."""
BUNDLE_ROUNDS = 2


def read_run(state: Path) -> Run:
    """Return the run of the charter in a peer's state folder."""
    return Run(files.read(state / "charter.toml").charter)


def check_bundle_bytes(data: bytes, run_id: str) -> None:
    """Verify a bundle that is in memory. Raises LineageError."""
    with TemporaryDirectory() as scratch:
        bundle = Path(scratch) / "bundle.tar"
        bundle.write_bytes(data)
        unpacked = Path(scratch) / "unpacked"
        unpacked.mkdir()
        check_bundle(bundle, run_id, notaries=(), into=unpacked)
