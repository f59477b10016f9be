"""Decides whether a bootstrap node is an auxiliary peer, or a plain node that only lets peers in."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from multiaddr import Multiaddr

from peers.machine import wear
from peers.machine.accelerator import cpu
from peers.machine.fit import Fit, compare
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
from swarm.storage.placement import IN_MEMORY
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import load_restarts

_PLAIN = (
    "this node only lets peers in, and does not keep the model. The run needs a peer that others can dial, best one "
    "that is always on: `tapestry join INVITE --no-trainer`"
)
_VOTER = "the run may hang on this node's vote"


@dataclass(frozen=True, kw_only=True)
class StartingNode:
    """A bootstrap node that is about to start."""

    path: Path
    """The charter's file."""
    charter: Charter
    me: PeerId
    state: Path
    plain: bool = False
    anyway: bool = False
    joins: bool = False
    """Whether the node was given the address of a peer."""
    passport: Path | None = None
    """That of a second server, which the charter does not name."""
    granted_bytes: int | None = None
    """The value of `--memory-gb`."""

    @cached_property
    def room(self) -> Resources:
        return measure_resources(self.state, cpu(), self.granted_bytes)

    @cached_property
    def needs(self) -> Needs:
        return needs_of(self.charter, TrainerSetup(has_trainer=False, memory_bytes=self.room.planned_bytes))


def has_lost_state(start: StartingNode) -> bool:
    """Whether a run of `found` has begun, and the state folder holds nothing of it."""
    store, beside = DiskStore(start.state, read_only=True), start.path.with_name
    has_begun = beside(BOOTSTRAP_KEY_NAME).exists() and not beside(OPENING_KEY_NAME).exists()
    return has_begun and not (store.snapshots() or load_restarts(store))


def is_auxiliary(start: StartingNode, warn: Callable[[str], None]) -> bool:
    """Raises a TapestryError, with the remedy, if the node can have neither role."""
    beside = start.path.with_name
    if start.passport is None and start.me not in auxiliary_server_ids(start.charter):
        return False
    store = DiskStore(start.state, read_only=True)
    has_state = bool(store.snapshots())
    can_open = start.passport is None and (beside(OPENING_KEY_NAME).exists() or bool(load_restarts(store)))
    may_be_plain = can_open and not has_state
    if start.plain:
        if not may_be_plain:
            raise UsageError(f"--plain is for the first start of a run that `tapestry found` made: by now {_VOTER}")
        warn(_PLAIN)
        return False
    if has_lost_state(start) and not (start.joins or start.anyway):
        # From round 0 the first voter would sign a second chain.
        raise StateError(
            f"this run has begun, and {start.state} holds nothing of it: give --state with the node's earlier folder, "
            "or --join with the address of a running peer. If nobody has trained yet, --anyway begins at round 0"
        )
    found = compare(start.needs, start.room)
    short = "; ".join(each.sentence for each in found if each.fit is Fit.TOO_SMALL)
    if short and not start.anyway:
        move = f"move {' and '.join(map(str, dict.fromkeys((start.path.parent, start.state))))} to a larger machine"
        cause = f"{short}: {'raise --memory-gb, ' * start.room.is_granted}{move}, or try --anyway"
        if not may_be_plain:
            raise DeviceError(cause if start.passport else f"{cause}; {_VOTER}")
        warn(f"{cause}. Until then {_PLAIN}")
        return False
    for each in found:
        if each.fit is not Fit.GOOD:
            warn(f"{each.sentence}, which is {each.fit}")
    if start.needs.placement != IN_MEMORY:  # nobody is asked: a server starts unattended, and the run hangs on it
        warn(
            f"{wear.describe_wear(start.needs, wear.min_round_s(start.charter, start.needs))}; {wear.remedy(start.needs)}"
        )
    state0 = [] if has_state or start.joins else [start.path.with_suffix(".state0.safetensors")]
    for path in (start.passport or beside(BOOTSTRAP_PASSPORT_NAME), *state0):
        if not path.exists():
            raise UsageError(f"{path} does not exist, and the run's first voter needs it: copy the run's whole folder")
    return True


def explain_unreachable(offered: OfferedAddresses, listen: str) -> str:
    """For a node whose own addresses do not reach other peers: the cause and a remedy."""
    if offered.scope in (AddressScope.CONTAINERS, AddressScope.MACHINE):
        if listen.startswith(("/ip4/0.0.0.0/", "/ip6/::/")):
            return f"{offered.limits}: connect it to a network, or give its outside address with --announce"
        return f"{offered.limits}: --listen {BOOTSTRAP_ADDRESS} lets in others"
    port = Multiaddr(offered.addresses[0]).value_for_protocol("tcp")
    return (
        f"{offered.limits}: try --forward-port, or forward the router's TCP port {port} here and give its address with "
        "--announce"
    )
