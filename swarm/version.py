"""Gives every commit its own version, because pip skips an upgrade to a version that it has already.

`setup.py` runs this file by itself, so it imports nothing of Tapestry. Peers compare only releases (`growing.THIS`).
"""

import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path

DISTRIBUTION, RELEASE = "tapestry-swarm", "0.11.0"


def source_version(root: Path) -> str:
    """Such as 0.11.0+20260913081500.g1a2b3c4d; only the release in a copy without git's files."""
    if (root / "PKG-INFO").exists():  # a source distribution
        return metadata.PathDistribution(root).version
    if (root / ".git").exists():  # without it, git would answer for a repository around this folder
        with suppress(OSError, subprocess.CalledProcessError):
            # Time orders the versions, since a shallow clone cannot count its commits.
            line = ("git", "-C", root, "rev-list", "--timestamp", "-1", "HEAD")
            at_s, commit = subprocess.run(line, capture_output=True, text=True, check=True).stdout.split()
            return f"{RELEASE}+{datetime.fromtimestamp(int(at_s), UTC):%Y%m%d%H%M%S}.g{commit[:8]}"
    return RELEASE


def running_version() -> str:
    """Asks git in a clone, where the installed metadata is outdated by the next commit."""
    root = Path(__file__).parents[1]
    return source_version(root) if (root / ".git").exists() else metadata.version(DISTRIBUTION)
