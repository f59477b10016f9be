"""Lists the imitated hosts with the sandbox level that a GPU trainer gets on each, and starts commands on them."""

import sys
from dataclasses import dataclass
from pathlib import Path

from swarm.sandbox.levels import CONFINED, FILTERED, NAMESPACES, NETWORK_NAMESPACE, NONE

HERE = Path(__file__).parent
STAND_IN_DRIVER = f"""import sys
from peers.machine import discovery
discovery.PROBE = (sys.executable, "-I", "-S", "-c", {(HERE / "driver.py").read_text()!r})
"""
"""Python code that makes `tapestry` ask `driver.py`, instead of torch, which accelerator the machine has."""


@dataclass(frozen=True)
class Host:
    """A kind of host, and the sandbox levels that are possible on it."""

    name: str
    """A key of `imitate.HOSTS`."""
    one_card_level: str
    two_cards_level: str
    """The level for open text. Two ranks must reach each other, which not every sandbox allows."""

    def level_with(self, cards: int) -> str:
        return self.one_card_level if cards == 1 else self.two_cards_level


HOSTS = (
    Host("docker", one_card_level=FILTERED, two_cards_level=NONE),
    Host("ubuntu", one_card_level=FILTERED, two_cards_level=NONE),
    Host("masked-proc", one_card_level=NETWORK_NAMESPACE, two_cards_level=NETWORK_NAMESPACE),
    Host("old-kernel", one_card_level=NAMESPACES, two_cards_level=NAMESPACES),
    Host("small-shm", one_card_level=FILTERED, two_cards_level=NONE),
    Host("wsl2", one_card_level=CONFINED, two_cards_level=CONFINED),
)


def imitation_prefix(host: str, folder: Path, **variables: object) -> tuple[str, ...]:
    """Return the prefix that runs a command as an ordinary user on a host, with `folder` as its home."""
    settings = (f"{name}={value}" for name, value in variables.items())
    return (sys.executable, "-P", str(HERE / "imitate.py"), host, str(folder), "/usr/bin/env", *settings)
