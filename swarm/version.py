"""Gives every commit its own version, because pip skips an upgrade to a version that it has already.

`setup.py` runs this file by itself, so it imports nothing of Tapestry. Peers compare only releases, not these versions.
"""

import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path

DISTRIBUTION = "tapestry-swarm"
RELEASE = "0.12.0"


def source_version(root: Path) -> str:
    """Return the version of a source tree, such as 0.12.0+20260913081500.g1a2b3c4d, or just the release without git."""
    if (root / "PKG-INFO").exists():  # a source distribution
        return metadata.PathDistribution(root).version
    if (root / ".git").exists():  # without it, git would answer for a repository around this folder
        with suppress(OSError, subprocess.CalledProcessError):
            # The commit's time orders the versions, since a shallow clone cannot count its commits.
            command = ("git", "-C", root, "rev-list", "--timestamp", "-1", "HEAD")
            output = subprocess.run(command, capture_output=True, encoding="utf-8", check=True).stdout
            timestamp, commit = output.split()
            committed_at = datetime.fromtimestamp(int(timestamp), UTC)
            return f"{RELEASE}+{committed_at:%Y%m%d%H%M%S}.g{commit[:8]}"
    return RELEASE


def running_version() -> str:
    """Return the version of the running code. In a clone it comes from git, since installed metadata soon is stale."""
    root = Path(__file__).parents[1]
    if (root / ".git").exists():
        return source_version(root)
    return metadata.version(DISTRIBUTION)
