"""The local settings that a node process gets from its parent when it starts. They are never sent to other peers."""

from typing import Literal

import msgspec

from swarm.charter.manifest import Charter
from swarm.errors import UnlabelledDataError
from swarm.events import CheckpointKept
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.policy import OPEN_ONLY, DpRules
from swarm.storage.placement import IN_MEMORY, Placement

NO_PASSPORT = "this run admits members' peers only"
"""The start of the error message with which a node ends if it needs `NodeConfig.passport`."""
ANY_PORT = ("/ip4/0.0.0.0/tcp/0",)
"""Listens on every interface, for IPv4 and IPv6, at a TCP port that stays the same for each peer."""

TRAINER_STOP_LIMIT_S = 600.0
"""How long a node that is asked to stop waits for its trainer to finish the current step."""

ONLINE_REST_S = 600.0
"""How long a shared PC stays online in a resting run, whose founder often decides at once."""
ASK_ABOUT_REST_EVERY_S = 300.0
"""How often it then asks the servers whether the run still rests."""
RETURN_FROM_OFFLINE_S = ASK_ABOUT_REST_EVERY_S + 120.0
"""How long such a PC may take to hear that the rest is over, and to announce itself again."""

NOTHING_ALLOWED = Restrictions(label=Label.PRIVATE, residency=frozenset(), uses=frozenset(), votes=False)
"""The restrictions on data that no policy describes. They are the default, so that a node fails closed."""


class Service(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An outside metrics service. Its key is passed only in the environment."""

    kind: Literal["wandb", "trackio"]
    project: str
    address: str
    """The service's origin, such as https://api.wandb.ai."""


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's settings, passed as one JSON argument. Addresses are multiaddrs, and file descriptors are inherited."""

    join: tuple[str, ...]
    """The peers to join through, each ending in /p2p/<peer id>. Only a first peer with a `charter` file has none."""
    state: str
    """The state folder."""
    listen: tuple[str, ...] = ANY_PORT
    announce: tuple[str, ...] = ()
    """The hosts at which others can dial this peer, as people write them (`swarm.net.offered.parse_announced`)."""
    seen_host: str = ""
    """The host at which other peers dialled this machine a moment ago, which p2pd must know when it starts."""
    forward_port: bool = False
    """Whether the user has agreed to ask the router to forward the port."""
    identity: str | None = None
    """The key file. By default, one is created in the state folder."""
    passport: str | None = None
    """The passport file. Without one, a volunteer in an open run signs its own."""
    jurisdiction: str | None = None
    """The country for a volunteer's own passport, as typed, because only the charter tells whether "UK" is a code."""
    policy: str = ""
    """The digest of the active policy, in hex."""
    restrictions: Restrictions = NOTHING_ALLOWED
    """The restrictions on all the data that this peer trains on, and therefore on its updates."""
    held_out: Restrictions | None = None
    """The restrictions on the data that a round's proposed model is scored on, and so on this peer's quality votes.

    This is None if it is scored on the training data, or on data that the user's own script chooses.
    """
    data: tuple[DataUsed, ...] = ()
    """The data sets, which the peer records in its state folder."""
    held_out_data: tuple[DataUsed, ...] = ()
    """The data sets that are only for evaluation, so that the node notices their withdrawal."""
    corpora_bytes: int = 0
    """The disk space for shards if this peer trains on the run's corpora, or 0 if it has data of its own."""
    replay_bytes: int = 0
    """The disk space for shards of the run's replay corpus, or 0 unless the built-in trainer reads own data."""
    replay_data: tuple[DataUsed, ...] = ()
    """The replay corpora that this peer has mixed into `data` since its start, which it records too."""
    dp: DpRules | None = None
    """The built-in trainer's differential privacy, if the policy demands it. Every update then needs a receipt."""
    services: tuple[Service, ...] = ()
    """The metrics services outside the run that should receive this peer's own figures."""
    figures_to: tuple[str, ...] = ()
    """The addresses of the metrics services that the policy permits."""
    charter: str | None = None
    """The charter file. By default, the charter is fetched from a peer in `join`."""
    run_id: str | None = None
    """The only run that this peer may join, or None for any."""
    restart: str | None = None
    """A file with a restart that the founders have signed, which this peer follows and passes on."""
    has_trainer: bool = True
    """False for an auxiliary peer."""
    is_gateway: bool = False
    """Whether the trainer only stands in for a cluster's job. Its isolation is then at most "site"."""
    needs_frozen: bool = False
    """Whether the node fetches an adapter run's frozen weights for its trainer, after the supervisor has searched."""
    is_part_time: bool = False
    """Whether this peer runs only at certain hours. Such peers are the last to become voters."""
    max_rounds: int | None = None
    """The round after which this peer stops."""
    may_rest: bool = False
    """Whether the trainer stops while the run rests after its planned tokens."""
    stays: bool = False
    """Whether an auxiliary peer keeps running after the run's last round, to serve the model."""
    checkpoints: int = 2
    """The number of past states that are kept on disk."""
    checkpoint_bytes: int | None = None
    """An auxiliary peer's disk space for older checkpoints, or None for a share of the free space."""
    archive: bool = False
    """Whether the initial weights and the committed means of all rounds are kept on disk."""
    placement: Placement = IN_MEMORY
    """Which of the large vectors are stored in files rather than in memory."""
    spare_bytes: int = 0
    """A server's further memory for the inputs that it keeps for the voters, which would otherwise go to a file."""
    vectors_bytes: int | None = None
    """The memory for those vectors, if the parent does not know the charter. The node then chooses the placement."""
    monthly_bytes: int = 0
    """The monthly cap against which the node counts its traffic (`data_cap.py`), or 0 for none."""
    upload_bps: int = 0
    """The bits per second that this peer may send in rounds and to newcomers, or 0 for no limit."""
    kept_checkpoint: CheckpointKept | None = None
    """The checkpoint that an earlier node has left in `shared_fd` (`swarm.storage.memory_checkpoint`)."""
    began_s: float = 0.0
    """When the user's command was started (`swarm.clock.process_s`), or 0 to use the node's own start."""

    # The parent fills in the remaining fields when it starts the process (`spawn.py`).
    sandbox: str = ""
    """A sentence that tells the user which files the node process cannot open."""
    parent_pid: int = 0
    control_fd: int = -1
    """The socket to the trainer."""
    lock_fd: int = -1
    """The state folder's lock, if the parent holds it. Otherwise the node locks the folder itself."""
    shared_fd: int = -1
    """The memory for the vectors that are shared with the trainer."""
    file_fd: int = -1
    """An unnamed file in the state folder, for those shared vectors that are stored on disk."""


def require_label(policy: str, charter: Charter) -> None:
    """Refuse the built-in policy, which treats all data as open, if the charter shows that this is a members' run.

    Args:
        policy: The digest of the active policy, in hex.

    Raises:
        UnlabelledDataError: The run requires labelled data.
    """
    if policy == OPEN_ONLY.digest and charter.admission.kind != "open":
        raise UnlabelledDataError(
            f"{charter.run.name} is a members' run, and nothing labels this loop's data: give policy=FILE, or put a "
            "policy.toml beside the charter"
        )
