"""Builds the parts of a node that last for one session, from its start to its end.

These are the store on disk, the data policy's gate, and the record of which data the peer trains on.
"""

import math
import shutil
from functools import partial
from pathlib import Path

import msgspec

from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.clock import unix_s
from swarm.errors import PolicyError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.config import NodeConfig
from swarm.sovereignty import sessions
from swarm.sovereignty.dispatch import protections_of
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.policy import OPEN_ONLY, read_policy
from swarm.sovereignty.privacy import Budget
from swarm.sovereignty.score_rules import ScoreRules
from swarm.sovereignty.withdrawn import read_withdrawn
from swarm.storage.best_base import BestBase
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.disk import disk_errors
from swarm.storage.history import History
from swarm.storage.kept_bases import FOR_WITHDRAWAL, KeptBases, pinned_rounds, read_kept_bases
from swarm.storage.placement import IN_MEMORY, choose_placement, footprint
from swarm.storage.policies import policy_path
from swarm.storage.store import DiskStore
from swarm.vector.chunk_store import ChunkStore


def with_placement(config: NodeConfig, charter: Charter, sink: events.Sink) -> NodeConfig:
    """Choose which vectors to store in files so that the rest fit in `vectors_bytes`, if the config sets that."""
    if config.vectors_bytes is None:
        return config

    placement = choose_placement(charter, config.vectors_bytes, has_trainer=config.has_trainer)
    if placement != IN_MEMORY:
        written_bytes = footprint(charter, placement, has_trainer=config.has_trainer).written_bytes
        needed_bytes = footprint(charter, IN_MEMORY, has_trainer=config.has_trainer).memory_bytes
        needed_gb = math.ceil(needed_bytes / 1e8) / 10  # Rounded up to a tenth of a GB.
        text = (
            f"some of the node's vectors are stored in files, which take {written_bytes / 1e9:,.3g} GB of writes a "
            f"round: swarm.join(memory_gb={needed_gb:g}) keeps all in memory"
        )
        sink(events.Note(text=text, is_warning=True))
    return msgspec.structs.replace(config, placement=placement)


def open_store(config: NodeConfig, bases: ChunkStore | None = None) -> DiskStore:
    """Open the state folder, or raise `StateError`. `bases` is the chunk store that a trainer shares, if any."""
    chunks = ChunkStores(config.placement, Path(config.state), bases, config.spare_bytes)
    store = DiskStore(Path(config.state), kept_snapshots=config.checkpoints, archive=config.archive, chunks=chunks)
    store.pinned[FOR_WITHDRAWAL] = pinned_rounds(read_kept_bases(store.folder))
    return store


def make_history(config: NodeConfig, run: Run, store: DiskStore, sink: events.Sink) -> History | None:
    """Return the keeper of older checkpoints, which only an auxiliary peer has. Disk errors raise `StateError`."""
    if config.has_trainer:
        return None
    return History(run, store, config.checkpoint_bytes, partial(free_disk_bytes, store), sink)


def make_kept_bases(config: NodeConfig, run: Run, me: PeerId, store: DiskStore, sink: events.Sink) -> KeptBases | None:
    """Return the keeper of the bases from before this peer's data counted, or None if it has no data of its own."""
    if not config.has_trainer or config.corpora_bytes:
        return None
    # The text that a script or a job reads by itself has no digest.
    versions = [dataset.digest or dataset.name for dataset in config.data]
    withdrawn_versions: set[str] = set()
    for withdrawn in read_withdrawn(store.folder):
        withdrawn_versions.update(withdrawn.versions, withdrawn.unlisted_versions, [withdrawn.name])
    free_bytes = partial(free_disk_bytes, store)
    return KeptBases(run, me, store, store.folder, versions, free_bytes, sink, withdrawn_versions=withdrawn_versions)


def make_best_base(config: NodeConfig, run: Run, store: DiskStore, sink: events.Sink) -> BestBase | None:
    """Return the keeper of the base with the best scores, or None for a peer that trains on the run's shared text."""
    if config.has_trainer and config.corpora_bytes:
        return None
    return BestBase(run, store, partial(free_disk_bytes, store), sink)


def may_defer_writes(config: NodeConfig) -> bool:
    """Return whether the peer may keep rounds off its disk while it does not vote."""
    # Auxiliary peers, archives and peers with their own data keep past bases, which takes the results of every round.
    keeps_past_bases = not config.has_trainer or config.archive or not config.corpora_bytes
    return not keeps_past_bases and config.placement.state == "memory"


def free_disk_bytes(store: DiskStore) -> int:
    """Return the free space on the disk of a state folder, or raise `StateError`."""
    with disk_errors(store.folder):
        return shutil.disk_usage(store.folder).free


def policy_of(config: NodeConfig) -> ActivePolicy:
    """Return the part of the config that the gate enforces."""
    return ActivePolicy(config.policy, config.restrictions, frozenset(config.figures_to), _score_rules(config))


def _score_rules(config: NodeConfig) -> ScoreRules | None:
    """Read the rules on scores from the state folder's copy of the policy, or return None if that is damaged."""
    if config.policy == OPEN_ONLY.digest:
        return ScoreRules()
    try:
        policy = read_policy(policy_path(Path(config.state), config.policy))
    except PolicyError, UsageError:
        return None
    if policy.digest != config.policy:
        return None

    trained = {dataset.name for dataset in config.data}
    evaluated = {dataset.name for dataset in config.held_out_data} - trained
    return ScoreRules(
        trained=tuple(dataset for dataset in policy.datasets if dataset.name in trained),
        evaluated=tuple(dataset for dataset in policy.datasets if dataset.name in evaluated),
    )


def make_gate(config: NodeConfig, run: Run, region: str, ledger: Ledger, budget: Budget | None) -> Gate:
    """Create the gate for this peer's policy and the run's rules. It writes its decisions to the ledger."""
    gate = Gate(
        region=region,
        label=config.restrictions.label,
        min_contributors=run.min_members,
        policy=policy_of(config),
        budget=budget,
        on_decision=lambda decision: ledger.note(decision.reason.encode(), decision.line),
        held_out=config.held_out,
    )
    for protection in protections_of(run.charter):
        gate.protect(protection)
    return gate


def begin(config: NodeConfig, ledger: Ledger, store: DiskStore, member: str, sink: events.Sink) -> None:
    """Record the data that this peer trains on from now on. Call this before anything made from it can leave."""
    start = sessions.begin_session(
        Path(config.state),
        ledger,
        policy=config.policy,
        data=(*config.data, *config.replay_data),
        isolation=config.restrictions.isolation,
        owner=member,
        at=unix_s(),
    )
    if start.withdrawn:
        # The residual is derived from the old data, and would otherwise be sent as part of the next update.
        store.drop_residual()
        names = ", ".join(start.withdrawn)
        sink(events.Note(text=f"what was left over of updates from data that is no longer used ({names}) is dropped"))

    sink(
        events.PolicyInForce(
            policy=config.policy,
            label=config.restrictions.label.value,
            uses=tuple(sorted(config.restrictions.uses)),
            privacy=tuple(sorted(config.restrictions.privacy)),
            datasets=len(config.data),
        )
    )
