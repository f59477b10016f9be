"""Decides whether a bootstrap node is an auxiliary peer, or a plain node that only lets peers in.

An *auxiliary* peer also averages, votes and keeps the model. In a run from `tapestry found`, the bootstrap node is such
a peer, and the first voter. It may stay *plain* only as long as it has no state and can still open the run with another
peer as the first voter, for which `found` leaves an *opening key* beside the charter. After that, the run may depend on
its vote. The state folder remembers `--plain`, so that a restart does not begin to show the node single updates.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from multiaddr import Multiaddr

from peers.machine import wear
from peers.machine.accelerator import cpu
from peers.machine.comparison import Fit, compare
from peers.machine.needs import Needs, needs_of
from peers.machine.resources import Resources, measure_resources
from peers.machine.trainer_memory import TrainerSetup
from swarm.charter.manifest import Charter
from swarm.compat.charters import auxiliary_server_ids
from swarm.errors import DeviceError, StateError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import AddressScope
from swarm.net.offered import OfferedAddresses
from swarm.node.lifecycle.paths import BOOTSTRAP_ADDRESS, BOOTSTRAP_KEY_NAME, BOOTSTRAP_PASSPORT_NAME, OPENING_KEY_NAME
from swarm.storage.disk import replace_file
from swarm.storage.placement import IN_MEMORY
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import load_restarts

_PLAIN_NAME = "plain"
"""An empty file in the state folder of a node that has been started with `--plain`."""
_PLAIN_WARNING = (
    "this node only lets peers in, and does not keep the model. The run needs a peer that others can dial, best one "
    "that is always on: `tapestry join INVITE --no-trainer`"
)
_VOTER_WARNING = "the run may hang on this node's vote"


@dataclass(frozen=True, kw_only=True)
class StartingNode:
    """A bootstrap node that is about to start."""

    path: Path
    """The charter's file."""
    charter: Charter
    peer_id: PeerId
    """This node's own id."""
    state: Path
    plain: bool = False
    anyway: bool = False
    """Whether `--anyway` overrides an earlier `--plain`, and the checks of the state folder and the machine."""
    has_join_address: bool = False
    """Whether the node was given the address of a peer."""
    passport: Path | None = None
    """The passport of a second server, which the charter does not name."""
    granted_bytes: int | None = None
    """The value of `--memory-gb`."""

    @cached_property
    def resources(self) -> Resources:
        """The resources that this machine has for the node."""
        return measure_resources(self.state, cpu(), self.granted_bytes)

    @cached_property
    def needs(self) -> Needs:
        return needs_of(self.charter, TrainerSetup(has_trainer=False, memory_bytes=self.resources.planned_bytes))

    @property
    def spare_bytes(self) -> int:
        """Half of the memory that the node does not need. The other half is for the page cache and other programs."""
        return max(0, self.resources.planned_bytes - self.needs.memory_bytes) // 2


def has_lost_state(start: StartingNode) -> bool:
    """Return whether a run from `found` has begun, and yet its first server's state folder holds nothing of it."""
    if start.passport is not None:
        return False  # A second server always begins with an empty folder.

    store = DiskStore(start.state, read_only=True)
    # Charters from before 0.12 name no opening key, so only the server's key beside them shows where they come from.
    is_from_found = bool(start.charter.founders.opening_key) or start.path.with_name(BOOTSTRAP_KEY_NAME).exists()
    # The opening key is deleted when the run begins.
    has_begun = is_from_found and not start.path.with_name(OPENING_KEY_NAME).exists()
    return has_begun and not (store.snapshots() or load_restarts(store))


def is_auxiliary(start: StartingNode, warn: Callable[[str], None]) -> bool:
    """Return whether the node starts as an auxiliary peer.

    Raises:
        TapestryError: It can have neither role. The message gives the remedy.
    """
    is_second_server = start.passport is not None
    if not is_second_server and start.peer_id not in auxiliary_server_ids(start.charter):
        return False

    store = DiskStore(start.state, read_only=True)
    has_state = bool(store.snapshots())
    may_be_plain = not is_second_server and _can_open_run(start, store) and not has_state
    if start.plain:
        if not may_be_plain:
            raise UsageError(
                f"--plain is for the first start of a run that `tapestry found` made: by now {_VOTER_WARNING}"
            )
        warn(_PLAIN_WARNING)
        return False
    if may_be_plain and (start.state / _PLAIN_NAME).exists() and not start.anyway:
        warn(f"an earlier --plain still applies, which --anyway ends. Until then {_PLAIN_WARNING}")
        return False

    if has_lost_state(start) and not (start.has_join_address or start.anyway):
        # Starting again from round 0, the first voter would sign records that conflict with its earlier ones.
        raise StateError(
            f"this run has begun, and {start.state} holds nothing of it: give --state with the node's earlier folder, "
            "or --join with the address of a running peer. If nobody has trained yet, --anyway begins at round 0"
        )

    if not _check_machine(start, warn, may_be_plain=may_be_plain):
        return False

    _require_file(start.passport or start.path.with_name(BOOTSTRAP_PASSPORT_NAME))
    if not (has_state or start.has_join_address):  # then nothing else supplies the initial weights
        _require_file(start.path.with_suffix(".state0.safetensors"))
    return True


def remember_plain(state: Path) -> None:
    """Record that the node with this state folder has been started with `--plain`."""
    with suppress(StateError):  # The run must start on a full disk too.
        replace_file(state / _PLAIN_NAME, [])


def _can_open_run(start: StartingNode, store: DiskStore) -> bool:
    """Return whether the node can appoint another peer as the first voter, or has already stored such a document."""
    return start.path.with_name(OPENING_KEY_NAME).exists() or bool(load_restarts(store))


def _require_file(path: Path) -> None:
    if not path.exists():
        raise UsageError(f"{path} does not exist, and the run's first voter needs it: copy the run's whole folder")


def _check_machine(start: StartingNode, warn: Callable[[str], None], *, may_be_plain: bool) -> bool:
    """Return whether this machine can hold an auxiliary peer. If not, and the node may not be plain either, raise."""
    comparisons = compare(start.needs, start.resources)
    shortages = "; ".join(comparison.sentence for comparison in comparisons if comparison.fit is Fit.TOO_SMALL)
    if shortages and not start.anyway:
        folders = " and ".join(map(str, dict.fromkeys((start.path.parent, start.state))))
        raise_limit = "raise --memory-gb, " if start.resources.is_user_limit else ""
        cause = f"{shortages}: {raise_limit}move {folders} to a larger machine, or try --anyway"
        if not may_be_plain:
            raise DeviceError(cause if start.passport else f"{cause}; {_VOTER_WARNING}")
        warn(f"{cause}. Until then {_PLAIN_WARNING}")
        return False

    for comparison in comparisons:
        if comparison.fit is not Fit.GOOD:
            warn(f"{comparison.sentence}, which is {comparison.fit}")
    # Disk wear is only a warning here, because a server starts unattended and the run depends on it.
    if start.needs.placement != IN_MEMORY:
        round_s = wear.min_round_s(start.charter, start.needs)
        warn(f"{wear.describe_wear(start.needs, round_s)}; {wear.remedy(start.needs)}")
    return True


def explain_unreachable(offered: OfferedAddresses, listen: str) -> str:
    """Return the cause, which is in `offered.limits`, and a remedy for a node that other peers cannot dial."""
    if offered.scope in (AddressScope.CONTAINERS, AddressScope.MACHINE):
        if listen.startswith(("/ip4/0.0.0.0/", "/ip6/::/")):
            return f"{offered.limits}: connect it to a network, or give its outside address with --announce"
        return f"{offered.limits}: --listen {BOOTSTRAP_ADDRESS} lets in others"
    port = Multiaddr(offered.addresses[0]).value_for_protocol("tcp")
    return (
        f"{offered.limits}: try --forward-port, or forward the router's TCP port {port} here and give its address with "
        "--announce"
    )
