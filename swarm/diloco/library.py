"""Library use: a plain PyTorch loop takes part with three changed lines.

    with swarm.join(INVITE) as run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=4e-4))
        while not optimizer.is_finished:
            ...loss.backward(); optimizer.step(); optimizer.zero_grad()

A loop may also end by itself. Leaving the block then hands over its last steps, and loads the Shared Base.

Ctrl+C in such a block ends the loop after its step: the model then holds the Shared Base, and the node has saved its
state. `run = swarm.join(...)` with `run.close()` at the end works too; Ctrl+C then interrupts at once.

Several ranks are one peer: `torchrun --standalone --nproc-per-node 8 loop.py`. The loop calls `init_process_group()`
before `join`, and DistributedDataParallel or `fully_shard` keeps the model together.

The loop's own process is the trainer, and nothing but its author keeps it off the network: its isolation is "none". If
`tapestry join --trainer` starts the same script, the script is sandboxed.
"""

import json
import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.signing import SignedCharter
from swarm.clock import process_s, unix_s
from swarm.diloco.handle import FirstRanksNode, SupervisedNode, Swarm, log_event
from swarm.diloco.ranks import Ranks, discover_ranks
from swarm.errors import CharterError, NetworkError, PolicyError, UnlabelledDataError, UsageError
from swarm.net.invite import Invite, decode, encode, expand_invites
from swarm.node.lifecycle.cgroup import for_vectors
from swarm.node.lifecycle.config import ANY_PORT, NO_PASSPORT, NodeConfig, require_label
from swarm.node.lifecycle.paths import default_state, place_of
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, PreflightProcess
from swarm.node.lifecycle.spawn import NodeProcess, wait_for_charter
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sandbox.levels import NONE, UNCONFINED, is_enough, refusal
from swarm.sandbox.start import SHARED_VARIABLE
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import OPEN_ONLY, Policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.storage.policies import keep_policy

_log = logging.getLogger("tapestry")
START_LIMIT_S = 120.0
PathText = str | Path


def join(
    invite: str | None = None,
    *,
    charter: PathText | None = None,
    bootstrap: Sequence[str] | str = (),
    policy: PathText | None = None,
    identity: PathText | None = None,
    passport: PathText | None = None,
    jurisdiction: str | None = None,
    state: PathText | None = None,
    listen: Sequence[str] = ANY_PORT,
    run_id: str | None = None,
    max_rounds: int | None = None,
    memory_gb: float | None = None,
) -> Swarm:
    """Starts the node process and waits until it has verified the run's charter.

    If `tapestry join --trainer` has started this script, the node is already running with that command's settings, so
    all arguments are ignored. With several ranks, rank 0 starts the node, and only its arguments are used.

    Args:
        invite: as `tapestry bootstrap` prints it. If the run needs a passport and this peer has none, the call logs
            the line that a member must type, and waits.
        charter: charter file; fetched from the swarm if left out.
        bootstrap: invites or multiaddrs to join through, or a single one.
        policy: policy file that labels the data this loop trains on; `policy.toml` beside the charter if there is one.
            Without either the data of an open run counts as open, with a warning; a members' run is refused.
        identity: key file; made in the state folder if left out.
        passport: passport file; needed unless the run admits volunteers or `invite` is given.
        jurisdiction: a country's name or ISO 3166 code, for a volunteer in an open run.
        state: state folder; if left out, that of `tapestry join INVITE`, or else `$XDG_STATE_HOME/tapestry/default`.
        listen: multiaddrs to listen on.
        run_id: the expected run id. Any other run is refused.
        max_rounds: stop when the Shared Base has reached this round.
        memory_gb: the memory limit for the node's vectors, by default half of what is free. The rest go to disk.

    Raises:
        UsageError: nothing to join through, a damaged invite, or a file that does not exist.
        UnlabelledDataError: the run is not open and no policy was found, or the policy lists no data sets.
        PolicyError: the policy is invalid, or demands a sandbox, which needs `tapestry join --trainer`.
        NetworkError: the node could not come up; the message is its cause.
    """
    ranks = discover_ranks()
    if SHARED_VARIABLE in os.environ:  # a peer has started this script, which has not taken its place yet
        return _take_place(SupervisedNode(), ranks)
    if not ranks.is_first:
        return _join_first_rank(ranks)
    try:
        if invite is None and not bootstrap and charter is None:
            raise UsageError("give swarm.join an invite; or a charter file, a bootstrap address, or both")
        ways = expand_invites([bootstrap] if isinstance(bootstrap, str) else bootstrap, run_id, invite=invite)
        invited = None if invite is None else decode(invite)
        folder = Path(state) if state is not None else place_of(invited.run_id) if invited else default_state()
        rules = _policy(policy, charter)
        keep_policy(folder, rules)
        config = NodeConfig(
            join=ways.addresses,
            state=str(folder),
            listen=tuple(listen),
            identity=_text(identity),
            passport=_text(passport),
            jurisdiction=jurisdiction,
            policy=rules.digest,
            restrictions=join_all(restrictions_of(dataset, rules.isolation) for dataset in rules.datasets),
            data=tuple(DataUsed.of(dataset) for dataset in rules.datasets),
            charter=_text(charter),
            run_id=ways.run_id,
            max_rounds=max_rounds,
            vectors_bytes=for_vectors(memory_gb),
            needs_frozen=True,  # the node fetches them only once the loop has searched for them
            began_s=process_s(),
        )
        node, signed = _start_invited(config, invited) if invited and passport is None else _start(config)
        if rules.digest == OPEN_ONLY.digest:
            _log.warning(
                "open run, no policy: what this loop trains on is taken to be open data (policy=FILE labels it)"
            )
        joined = Swarm(node, signed, ranks, folder.absolute())
        ranks.broadcast_bytes(joined.where)
        return joined
    except BaseException:
        ranks.broadcast_bytes(lambda: b"")  # the other ranks wait for this one's node
        raise


def _start(config: NodeConfig) -> tuple[NodeProcess, SignedCharter]:
    """A node that has verified its charter and its passport."""
    node = NodeProcess(config)
    node.on_event = log_event
    try:
        ready, _ = wait_for_charter(node, START_LIMIT_S)
        signed = files.read(Path(ready.path))
        require_label(config.policy, signed.charter)
    except BaseException as error:
        node.close()
        if isinstance(error, NetworkError):  # if the node has refused unlabelled data, that cause gets its own type
            with suppress(CharterError, UsageError):  # it may not have got as far as a charter
                require_label(config.policy, files.read(Path(config.state, "charter.toml")).charter)
        raise
    return node, signed


def _start_invited(config: NodeConfig, invite: Invite) -> tuple[NodeProcess, SignedCharter]:
    """The same with the state folder's passport. Waits for one if the rules in force admit no volunteers."""
    kept = Path(config.state, PASSPORT_NAME).absolute()
    if not (kept.exists() and unix_s() < passports.read(kept).payload.expires):
        try:
            return _start(config)
        except NetworkError as error:
            if not str(error).startswith(NO_PASSPORT):
                raise
        with StateLock(kept.parent), PreflightProcess(config, ()) as scout:
            _log.warning(
                "waiting to be let in: send a member this line. They type their key file for KEY and your country for "
                "COUNTRY\ntapestry admit %s --invite %s --identity KEY --jurisdiction COUNTRY",
                scout.found().peer_id,
                encode(invite),
            )
            scout.wait_for_passport()
    return _start(replace(config, passport=str(kept)))


def _join_first_rank(ranks: Ranks) -> Swarm:
    """Joins from another rank, once the first one has started the node. Raises NetworkError if that failed."""
    where = ranks.broadcast_bytes(lambda: b"")
    if not where:
        raise NetworkError("the first rank could not join: its error says why")
    process, shared_fd, file_fd, state, charter = json.loads(where)
    return Swarm(FirstRanksNode(process, shared_fd, file_fd), files.decode_toml(charter), ranks, Path(state))


def _take_place(node: SupervisedNode, ranks: Ranks) -> Swarm:
    """Joins as a peer's trainer, once the peer's node has verified the charter.

    Raises:
        UsageError: this rank has not met the others.
    """
    from swarm.node.training.link import TrainerEnd

    if node.control is None and ranks.is_first:
        raise UsageError("a script on several devices calls torch.distributed.init_process_group() before swarm.join()")

    def await_charter() -> bytes:
        assert node.control is not None, "only rank 0 has a link to the node"
        return TrainerEnd(node.control).await_charter().encode()

    return Swarm(node, files.decode_toml(ranks.broadcast_bytes(await_charter).decode()), ranks, node.state)


def _policy(policy: PathText | None, charter: PathText | None) -> Policy:
    """The policy for the loop's data. In an open run without a policy, the built-in one takes all data for open."""
    path = Path(policy) if policy is not None else None
    if path is None and charter is not None and (beside := Path(charter).with_name("policy.toml")).exists():
        path = beside
    if path is not None:
        read = read_policy(path)
        if not is_enough(NONE, read.isolation):
            cause = f"{refusal(*UNCONFINED, read.isolation)}: start it with tapestry join --trainer"
            raise PolicyError(cause, Reason.ISOLATION_TOO_LOW)
        if not read.datasets:
            raise UnlabelledDataError(f"{path} has no [[dataset]]: data without a label is refused")
        return read
    if charter is not None:
        require_label(OPEN_ONLY.digest, files.read(Path(charter)).charter)
    return OPEN_ONLY  # without a charter file, the node checks the charter that it fetches


def _text(path: PathText | None) -> str | None:
    if path is None:
        return None
    if not Path(path).exists():
        raise UsageError(f"{path} does not exist")
    return str(Path(path).absolute())
