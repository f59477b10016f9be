"""The settings that a node process gets when it starts. They are never sent to anybody."""

from typing import Literal

import msgspec

from swarm.charter.manifest import Charter
from swarm.errors import UnlabelledDataError
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.policy import OPEN_ONLY, DpRules
from swarm.storage.placement import IN_MEMORY, Placement

NO_PASSPORT = "this run admits members' peers only"
"""Begins the cause with which a node ends if it needs `NodeConfig.passport`."""
ANY_PORT = ("/ip4/0.0.0.0/tcp/0",)
"""A TCP port that stays the same for a peer, on every interface, for IPv4 and IPv6."""

TRAINER_STOP_LIMIT_S = 600.0
"""How long a node that is asked to stop waits for its trainer to end the current step."""

NOTHING_ALLOWED = Restrictions(label=Label.PRIVATE, residency=frozenset(), uses=frozenset(), votes=False)
"""Restrictions for data that no policy describes."""


class Service(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A metrics service; its key is in the environment and nowhere else."""

    kind: Literal["wandb", "trackio"]
    project: str
    address: str
    """Such as https://api.wandb.ai."""


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Passed as one JSON argument. Paths are text, addresses are multiaddrs, descriptors are inherited."""

    join: tuple[str, ...]
    """Peers to join through, each ending in /p2p/<peer id>; empty only with `charter` and for a first peer."""
    state: str
    """The state folder."""
    listen: tuple[str, ...] = ANY_PORT
    announce: tuple[str, ...] = ()
    """Hosts at which other peers can dial this one, as people write them (`swarm.net.offered.parse_announced`)."""
    seen_host: str = ""
    """The host at which other peers have dialled this machine a moment ago. p2pd must know it when it starts."""
    forward_port: bool = False
    """Whether the user has agreed that the router is asked to forward the port."""
    identity: str | None = None
    """Key file; made in the state folder if left out."""
    passport: str | None = None
    """Passport file; without one, a volunteer signs its own in an open run."""
    jurisdiction: str | None = None
    """The country for a volunteer's own passport, as typed: only the charter tells whether "UK" is a code."""
    policy: str = ""
    """Hex digest of the policy in force."""
    restrictions: Restrictions = NOTHING_ALLOWED
    """Restrictions on all the data this peer trains on, and so on its updates."""
    held_out: Restrictions | None = None
    """Restrictions on the data that candidate bases are scored on, and so on this peer's votes. None if that is the
    training data, or data that the user's own script chooses."""
    data: tuple[DataUsed, ...] = ()
    """The data sets, for this peer's own records."""
    corpora_bytes: int = 0
    """Disk space for shards of the run's corpora, which this peer trains on; 0 for a peer with data of its own."""
    dp: DpRules | None = None
    """How the built-in trainer keeps records private, if the policy demands it. Every update then needs a receipt."""
    services: tuple[Service, ...] = ()
    """Metrics services outside the run that receive this peer's own figures."""
    figures_to: tuple[str, ...] = ()
    """Addresses of metrics services that the policy names."""
    charter: str | None = None
    """Charter file; if left out, the charter is fetched from a peer in `join`."""
    run_id: str | None = None
    """The only run that this peer joins; None for any."""
    restart: str | None = None
    """File of a founders' restart, for this peer to follow and to pass on."""
    has_trainer: bool = True
    """False for an auxiliary peer."""
    is_gateway: bool = False
    """Whether the trainer only stands in for a cluster's job. Its isolation is then at most "site"."""
    needs_frozen: bool = False
    """Whether the trainer of an adapter run gets the frozen weights from this peer. The supervisor searches first."""
    is_part_time: bool = False
    """Whether this peer runs at certain hours only. Such peers are the last to become voters."""
    max_rounds: int | None = None
    """Stop when the head has reached this round."""
    checkpoints: int = 2
    """How many states of past rounds stay on disk."""
    checkpoint_bytes: int | None = None
    """An auxiliary peer's disk space for older checkpoints; None for a share of the free space."""
    archive: bool = False
    """Whether the committed means of all rounds stay on disk, and state 0."""
    placement: Placement = IN_MEMORY
    """Which large vectors lie in files."""
    vectors_bytes: int | None = None
    """From a starter that does not know the charter: the memory for those vectors. The node then places them."""
    monthly_bytes: int = 0
    """The cap that the node counts its traffic for (`data_cap.py`); 0 for none."""
    upload_bps: int = 0
    """Bits per second that this peer may send in rounds and to newcomers; 0 for no limit."""
    began_s: float = 0.0
    """When the command that this node belongs to was started (`swarm.clock.process_s`); 0 for the node's own start."""
    sandbox: str = ""
    """A sentence for the user: what the node process cannot open. The program that starts the node fills it in."""
    parent_pid: int = 0
    control_fd: int = -1
    """Socket to the trainer."""
    lock_fd: int = -1
    """The state folder's lock, if the program that starts the node holds it; otherwise the node locks the folder."""
    shared_fd: int = -1
    """Memory for the vectors that the trainer shares."""
    file_fd: int = -1
    """A nameless file in the state folder, for those of them that lie in files."""


def require_label(policy: str, charter: Charter) -> None:
    """Refuses the built-in policy, which takes all data for open, in a members' run. Only the charter tells.

    Args:
        policy: hex digest of the policy in force.

    Raises:
        UnlabelledDataError: the run wants labelled data.
    """
    if policy == OPEN_ONLY.digest and charter.admission.kind != "open":
        raise UnlabelledDataError(
            f"{charter.run.name} is a members' run, and nothing labels this loop's data: give policy=FILE, or put a "
            "policy.toml beside the charter"
        )
