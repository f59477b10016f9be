"""Limits the files that a node process can open to its state, its papers and Python's own. The data is not among them.

Landlock does this. The rules are put on between fork and exec, and programs that the node starts (p2pd) inherit them.
On a kernel without Landlock the node is as free as the user who started it, and says so.
"""

import os
import ssl
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarm.net.private_folder import socket_directory
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox import landlock, places

_SETTINGS = ("/etc", "/proc", "/sys", "/run/systemd/resolve")
_RESOLVER = "/etc/resolv.conf"
_OF_A_NETWORK = (
    *("/etc/host.conf", "/etc/gai.conf", "/etc/services"),
    *("/etc/ssl", "/etc/pki", "/etc/ca-certificates", "/etc/crypto-policies"),
)
_DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")
_SEMAPHORES = "/dev/shm"
"""hivemind makes a lock of `multiprocessing` when it is imported."""
_HIVEMIND_SOCKETS = "/tmp"
"""hivemind makes the sockets on which p2pd calls back in this folder, and nowhere else."""


def temporary_folder() -> Path:
    """This user's own folder for the nodes' temporary files, so that the rest of /tmp stays closed to them."""
    own = f"tapestry-{os.getuid()}"
    folder = socket_directory(own) / own
    with suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
    mine = folder.is_dir() and not folder.is_symlink() and folder.stat().st_uid == os.getuid()
    return folder if mine else Path(tempfile.mkdtemp(prefix="tapestry-nodes-", dir=folder.parent))


def resolver_settings(link: Path = Path(_RESOLVER)) -> str:
    """Where the system's resolver has its settings: NetworkManager, resolvconf and WSL put a link to a file of theirs.

    Such files in /run are replaced as networks change, so the whole folder is returned.
    """
    file = link.resolve()
    return str(file.parent if file.is_relative_to("/run") else file)


def rules(settings: NodeConfig, temporary: Path) -> landlock.Rules:
    """The access that a node with these settings needs."""
    named = (settings.identity, settings.passport, settings.charter, settings.restart)
    credentials = [path for path in named if path is not None]
    if settings.charter is not None:
        credentials.append(str(Path(settings.charter).with_suffix("")) + ".state0.safetensors")
    return landlock.Rules(
        run=places.python_paths(),
        read=(*_SETTINGS, resolver_settings(), *credentials),
        write=(settings.state, str(temporary), _SEMAPHORES),
        use=_DEVICES,
        sockets=(_HIVEMIND_SOCKETS,),
    )


def readable_to_sinks(settings: NodeConfig) -> tuple[str, ...]:
    """The files for the process that speaks with metrics services: Python's, certificates and the network's settings.

    All of /etc is among them, since files there are replaced as networks change. If this peer's papers lie in /etc,
    single files are.
    """
    credentials = (settings.identity, settings.passport, settings.charter, settings.restart)
    certificates = ssl.get_default_verify_paths()
    named = filter(None, (certificates.cafile, certificates.capath))
    own = (Path(settings.state), *(Path(path) for path in credentials if path is not None))
    system = (*places.system_settings(), *_OF_A_NETWORK, *named) if places.find_overlap(own, ("/etc",)) else ("/etc",)
    return (*places.python_paths(), *system, "/run/systemd/resolve", resolver_settings())


@dataclass(frozen=True)
class Sandbox:
    """The limits that a node process will get."""

    ruleset: int | None
    """Descriptor of the rules, to be closed; None if there are none."""
    hide_data: bool
    sentence: str


def build(settings: NodeConfig, temporary: Path, data: Sequence[Path]) -> Sandbox:
    """The sandbox for a node whose peer trains on `data`."""
    if landlock.abi() < landlock.MIN_ABI:
        cause = "this kernel has no Landlock (Linux 5.19 or later has)"
        return Sandbox(None, False, f"nothing but its program keeps the node process from the data: {cause}")
    if not Path(settings.state).is_dir():
        return Sandbox(None, False, "the node process has no state folder to be kept in")
    allowed = rules(settings, temporary)
    ruleset = landlock.make_ruleset(allowed)
    if shared := places.find_overlap(data, (*allowed.run, *allowed.read, *allowed.write)):
        cause = f"{shared[0]} overlaps with {shared[1]}, which the node needs: move one of them"
        return Sandbox(ruleset, False, f"nothing but its program keeps the node process from the data: {cause}")
    hidden = "the data" if data else "files outside its state folder"
    return Sandbox(ruleset, True, f"the node process and its daemon cannot open {hidden} (Landlock {landlock.abi()})")
