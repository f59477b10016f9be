"""Confines a node process to its state folder, its credentials and Python's files, so that it cannot open the data.

The node has the network, so this keeps it from reading data that it could then send. It uses Landlock, the Linux
feature with which a process gives up access to files. The rules are applied between fork and exec, and programs that
the node starts, such as the libp2p daemon p2pd, inherit them. On a kernel without Landlock, the node has all of its
user's access, and says so.
"""

import ssl
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarm.charter.plugin_sources import plugin_source_files
from swarm.net.private_folder import socket_directory
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.export_log import log_folder
from swarm.platform.files import is_own_folder, user_id
from swarm.sandbox import landlock, places

_SYSTEM_SETTINGS = ("/etc", "/proc", "/sys", "/run/systemd/resolve")
_RESOLVER = "/etc/resolv.conf"
_NETWORK_SETTINGS = (
    *("/etc/host.conf", "/etc/gai.conf", "/etc/services"),
    *("/etc/ssl", "/etc/pki", "/etc/ca-certificates", "/etc/crypto-policies"),
)
_DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")
_SEMAPHORES = "/dev/shm"
"""hivemind creates a `multiprocessing` lock here when it is imported."""
_HIVEMIND_SOCKETS = "/tmp"
"""hivemind always creates the sockets on which p2pd calls back in this folder."""


def temporary_folder() -> Path:
    """Return this user's private folder for nodes' temporary files, so that the rest of /tmp can stay closed."""
    name = f"tapestry-{user_id()}"
    folder = socket_directory(name) / name
    with suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)

    # The name is predictable, so another user may have put a folder or a link there first.
    if is_own_folder(folder):
        return folder
    return Path(tempfile.mkdtemp(prefix="tapestry-nodes-", dir=folder.parent))


def resolver_settings(link: Path = Path(_RESOLVER)) -> str:
    """Return the real location of the DNS settings, which NetworkManager, resolvconf and WSL keep behind a link."""
    file = link.resolve()
    # Such files in /run are replaced when the network changes, so a rule has to cover their whole folder.
    return str(file.parent if file.is_relative_to("/run") else file)


def _credential_files(settings: NodeConfig) -> list[str]:
    paths = (settings.identity, settings.passport, settings.charter, settings.restart)
    return [path for path in paths if path is not None]


def rules(settings: NodeConfig, temporary: Path) -> landlock.AccessRules:
    """Return the access that a node with these settings needs."""
    own_files = _credential_files(settings)
    if settings.charter is not None:
        own_files.append(str(Path(settings.charter).with_suffix("")) + ".state0.safetensors")
    export_log = log_folder()
    if export_log is not None:
        own_files.append(str(export_log))
    return landlock.AccessRules(
        run=places.python_paths(),
        read=(*_SYSTEM_SETTINGS, resolver_settings(), *own_files, *plugin_source_files()),
        write=(settings.state, str(temporary), _SEMAPHORES),
        use=_DEVICES,
        sockets=(_HIVEMIND_SOCKETS,),
    )


def readable_to_sinks(settings: NodeConfig) -> tuple[str, ...]:
    """Return the paths that the metrics process may read: Python's files, certificates and the network settings."""
    # Files in /etc are replaced when the network changes, so the whole folder is normally allowed. That must not expose
    # this peer's state or credentials, so if any of them is in /etc, only single files are allowed instead.
    private_paths = (Path(settings.state), *map(Path, _credential_files(settings)))
    system: tuple[str, ...] = ("/etc",)
    if places.find_overlap(private_paths, system):
        defaults = ssl.get_default_verify_paths()
        certificates = [path for path in (defaults.cafile, defaults.capath) if path]
        system = (*places.system_settings(), *_NETWORK_SETTINGS, *certificates)
    return (*places.python_paths(), *system, "/run/systemd/resolve", resolver_settings())


@dataclass(frozen=True)
class Sandbox:
    """The confinement that a node process will get."""

    ruleset: int | None
    """The file descriptor of the Landlock rules, which the caller must close, or None if there are no rules."""
    hide_data: bool
    """Whether the rules keep the node from opening the data."""
    sentence: str
    """A description for the user."""


def build(settings: NodeConfig, temporary: Path, data: Sequence[Path]) -> Sandbox:
    """Create the sandbox for a node whose peer trains on the folders `data`."""
    if landlock.abi() < landlock.MIN_ABI:
        cause = "this kernel has no Landlock (Linux 5.19 or later has)"
        if sys.platform == "win32":
            cause = "no sandbox is built for Windows"
        return Sandbox(
            None, hide_data=False, sentence=f"nothing but its program keeps the node process from the data: {cause}"
        )
    if not Path(settings.state).is_dir():
        return Sandbox(None, hide_data=False, sentence="the node process has no state folder to be kept in")

    allowed = rules(settings, temporary)
    ruleset = landlock.make_ruleset(allowed)
    # Landlock rules only grant access, so data inside an allowed folder cannot be hidden.
    overlap = places.find_overlap(data, (*allowed.run, *allowed.read, *allowed.write))
    if overlap:
        data_path, needed_path = overlap
        cause = f"{data_path} overlaps with {needed_path}, which the node needs: move one of them"
        return Sandbox(
            ruleset, hide_data=False, sentence=f"nothing but its program keeps the node process from the data: {cause}"
        )

    hidden = "the data" if data else "files outside its state folder"
    return Sandbox(
        ruleset,
        hide_data=True,
        sentence=f"the node process and its daemon cannot open {hidden} (Landlock {landlock.abi()})",
    )
