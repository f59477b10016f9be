"""The hosts, and the level that a trainer with an accelerator gets on each."""

import sys
from dataclasses import dataclass
from pathlib import Path

from swarm.sandbox.levels import CONFINED, FILTERED, NAMESPACES, NETWORK_NAMESPACE, NONE

HERE = Path(__file__).parent
STAND_IN_DRIVER = f"""import sys
from peers.machine import discovery
discovery.PROBE = (sys.executable, "-I", "-S", "-c", {(HERE / "driver.py").read_text()!r})
"""
"""Begins a program in which `driver.py` describes the accelerator, instead of torch."""


@dataclass(frozen=True)
class Host:
    name: str
    """A key of `imitate.HOSTS`."""
    one_card_level: str
    """The level with one device."""
    two_cards_level: str
    """The level with two devices and open text."""


HOSTS = (
    Host("docker", FILTERED, NONE),
    Host("ubuntu", FILTERED, NONE),
    Host("masked-proc", NETWORK_NAMESPACE, NETWORK_NAMESPACE),
    Host("old-kernel", NAMESPACES, NAMESPACES),
    Host("small-shm", FILTERED, NONE),
    Host("wsl2", CONFINED, CONFINED),
)


def imitation_prefix(host: str, folder: Path, **variables: object) -> tuple[str, ...]:
    """The words before a command that an ordinary user runs on that host, with `folder` as home."""
    settings = (f"{name}={value}" for name, value in variables.items())
    return (sys.executable, "-P", str(HERE / "imitate.py"), host, str(folder), "/usr/bin/env", *settings)
