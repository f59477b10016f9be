"""The program that made a model: its version, and a digest over its sources, which reveals a changed copy."""

from importlib.metadata import version
from pathlib import Path

from blake3 import blake3

import swarm
from peers.provenance.statement import Code

_PACKAGES = ("swarm", "peers")
DISTRIBUTION = "tapestry-swarm"


def code() -> Code:
    """Version and digest of the packages that are installed here."""
    root, tree = Path(swarm.__file__).parent.parent, blake3()
    for package in _PACKAGES:
        for path in sorted((root / package).rglob("*.py")):
            data = path.read_bytes()
            tree.update(f"{path.relative_to(root).as_posix()}\0{len(data)}\0".encode())
            tree.update(data)
    return Code(version=version(DISTRIBUTION), digest=tree.hexdigest())
