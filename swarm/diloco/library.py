"""Implements `swarm.join`, with which a plain PyTorch loop takes part in a run by changing three lines.

    with swarm.join(INVITE) as run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=4e-4))
        while not optimizer.is_finished:
            ...loss.backward(); optimizer.step(); optimizer.zero_grad()

A loop may also end by itself. Leaving the block then hands over its last steps, and loads the Shared Base.

In such a block, Ctrl+C ends the loop after its current step. The model then holds the Shared Base, and the node has
saved its state. `run = swarm.join(...)` with `run.close()` at the end works too, but Ctrl+C then interrupts at once.
SIGTERM ends the loop after its step in both forms.

Several ranks form one peer, as in `torchrun --standalone --nproc-per-node 8 loop.py`. The loop calls
`init_process_group()` before `join`, and keeps the ranks in sync with DistributedDataParallel or `fully_shard`.

The loop's own process is the trainer. Nothing but its author keeps it off the network, so its isolation level is
"none". If `tapestry join --trainer` starts the same script, the script is sandboxed.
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
from swarm.charter.countries import code_of
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.charter.signing import SignedCharter
from swarm.clock import process_s, unix_s
from swarm.diloco.handle import FirstRanksNode, SupervisedNode, Swarm, is_open_here, log_event
from swarm.diloco.ranks import Ranks, discover_ranks
from swarm.errors import CharterError, NetworkError, PolicyError, UnlabelledDataError, UsageError
from swarm.net.invite import Invite, decode, encode, expand_invites, prove_secret, secret_in
from swarm.net.typed_address import is_address
from swarm.node.discovery.resolver import is_host, require_pinned, resolve
from swarm.node.lifecycle.cgroup import vector_budget_bytes
from swarm.node.lifecycle.config import ANY_PORT, NO_PASSPORT, NodeConfig, require_label
from swarm.node.lifecycle.paths import default_state, state_folder_for
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, PreflightProcess
from swarm.node.lifecycle.spawn import NodeProcess, wait_for_charter
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sandbox.levels import NONE, UNCONFINED, is_enough, refusal
from swarm.sandbox.start import SHARED_VARIABLE
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import OPEN_ONLY, Policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.worldwide import warn_of_worldwide_updates
from swarm.storage.disk import disk_errors, replace_file
from swarm.storage.policies import keep_policy

_log = logging.getLogger("tapestry")
START_LIMIT_S = 120.0
PathText = str | Path
_DEFAULT_POLICY = f"""\
version = 2

[[dataset]]
name = "own-loop"
files = ["**"]
label = "controlled"
residency = "{UNNAMED_JURISDICTION}"
licence = "unknown"
language = "und"
uses = ["shared-base"]
"""
"""Labels the data of a loop in a run of `swarm.start`. It may be private, so it does not count as open."""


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
    """Start the node process, and wait until it has verified the run's charter.

    If `tapestry join --trainer` has started this script, the node is already running with that command's settings, so
    all arguments are ignored. With several ranks, rank 0 starts the node, and only its arguments are used.

    Args:
        invite: as `tapestry bootstrap` prints it; or the server's multiaddr; or its `HOST[:PORT]`, with `run_id`. If
            the run needs a passport and this peer has none, the call logs the line that a member must type, and waits.
            The invite of `swarm.start` admits its holder at once.
        charter: charter file; fetched from the swarm if left out.
        bootstrap: invites or multiaddrs to join through, or a single one.
        policy: policy file that labels the data this loop trains on; `policy.toml` beside the charter if there is one.
            Without either the data of an open run counts as open, with a warning; a members' run is refused.
            With the invite of `swarm.start`, the data is labelled `controlled` if this is left out.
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
    if SHARED_VARIABLE in os.environ:  # set by `tapestry join --trainer`, and removed by the first call
        return _join_supervised(SupervisedNode(), ranks)
    if not ranks.is_first:
        return _join_first_rank(ranks)

    try:
        if invite is None and not bootstrap and charter is None:
            raise UsageError("give swarm.join an invite; or a charter file, a bootstrap address, or both")
        typed = [bootstrap] if isinstance(bootstrap, str) else list(bootstrap)
        if invite is not None and is_address(invite):
            invite = _invite_at(invite, run_id)
            run_id = decode(invite).run_id  # A fingerprint may have been given in its place.
        joins = [_invite_at(text, run_id) if is_host(text) else text for text in typed]
        resolved_hosts = [joined for text, joined in zip(typed, joins, strict=True) if is_host(text)]
        if resolved_hosts:
            run_id = decode(resolved_hosts[0]).run_id
        contacts = expand_invites(joins, run_id, invite=invite)
        decoded_invite = None if invite is None else decode(invite)
        folder = _choose_state_folder(state, decoded_invite)
        if is_open_here(folder):
            raise NetworkError(
                f"this process has joined with the state folder {folder} already: call run.close() before you join "
                "again, or give a second peer its own state="
            )
        secret = b"" if invite is None else secret_in(invite)
        has_own_policy = not secret or policy is not None
        if not has_own_policy:
            policy = _write_default_policy(folder)
        data_policy = _load_policy(policy, charter)
        keep_policy(folder, data_policy)

        config = NodeConfig(
            join=contacts.addresses,
            state=str(folder),
            listen=tuple(listen),
            identity=_existing_path(identity),
            passport=_existing_path(passport),
            jurisdiction=jurisdiction,
            policy=data_policy.digest,
            restrictions=join_all(restrictions_of(dataset, data_policy.isolation) for dataset in data_policy.datasets),
            data=tuple(DataUsed.of(dataset) for dataset in data_policy.datasets),
            charter=_existing_path(charter),
            run_id=contacts.run_id,
            max_rounds=max_rounds,
            vectors_bytes=vector_budget_bytes(memory_gb),
            needs_frozen=True,  # the node fetches frozen weights only after the loop has searched for them
            began_s=process_s(),
        )
        if secret and passport is None:
            node, signed = _start_node(_with_passport_for_secret(config, secret))
        elif decoded_invite is not None and passport is None:
            node, signed = _start_invited_node(config, decoded_invite)
        else:
            node, signed = _start_node(config)
        if data_policy.digest == OPEN_ONLY.digest:
            _log.warning(
                "open run, no policy: what this loop trains on is taken to be open data (policy=FILE labels it)"
            )
        if has_own_policy:  # The default of `swarm.start` promises no region.
            for warning in warn_of_worldwide_updates(config.restrictions.label, signed.charter):
                _log.warning("%s", warning.removeprefix("warning: "))

        handle = Swarm(node, signed, ranks, folder.absolute())
        handle.invite = invite
        ranks.broadcast_bytes(handle.where)
        return handle
    except BaseException:
        ranks.broadcast_bytes(lambda: b"")  # the other ranks are waiting in `_join_first_rank`, and must fail too
        raise


def _invite_at(address: str, run_id: str | None) -> str:
    """Return the invite of the run at an address, which must be pinned because a loop's data may be private."""
    if run_id is None:
        require_pinned(address, "your own training loop", "run_id=")
    return encode(resolve(address, _log.warning, run_id))


def _choose_state_folder(state: PathText | None, invite: Invite | None) -> Path:
    if state is not None:
        return Path(state)
    if invite is not None:
        return state_folder_for(invite.run_id)
    return default_state()


def _start_node(config: NodeConfig) -> tuple[NodeProcess, SignedCharter]:
    """Start a node, and return it with the charter once it has verified that charter and its passport."""
    node = NodeProcess(config)
    node.on_event = log_event
    try:
        ready, _ = wait_for_charter(node, START_LIMIT_S)
        signed = files.read(Path(ready.path))
        require_label(config.policy, signed.charter)
    except BaseException as error:
        node.close()
        if isinstance(error, NetworkError):
            # If the node has refused unlabelled data, repeat its check to raise the more specific error. It may not
            # have got as far as saving a charter, however.
            with suppress(CharterError, UsageError):
                require_label(config.policy, files.read(Path(config.state, "charter.toml")).charter)
            raise NetworkError(str(error).replace("--state", "state=")) from None  # it names the command's option
        raise
    return node, signed


def _start_invited_node(config: NodeConfig, invite: Invite) -> tuple[NodeProcess, SignedCharter]:
    """Start a node with the state folder's passport, or as a volunteer, or else after waiting to be admitted."""
    passport_path = Path(config.state, PASSPORT_NAME).absolute()
    has_valid_passport = passport_path.exists() and unix_s() < passports.read(passport_path).payload.expires
    if not has_valid_passport:
        try:
            return _start_node(config)
        except NetworkError as error:
            if not str(error).startswith(NO_PASSPORT):
                raise

        with StateLock(passport_path.parent), PreflightProcess(config, ()) as preflight:
            _log.warning(
                "waiting to be let in: send a member this line. They type their key file for KEY and your country for "
                "COUNTRY\ntapestry admit %s --invite %s --identity KEY --jurisdiction COUNTRY",
                preflight.found().peer_id,
                encode(invite),
            )
            preflight.wait_for_passport()
    return _start_node(replace(config, passport=str(passport_path)))


def _with_passport_for_secret(config: NodeConfig, secret: bytes) -> NodeConfig:
    """Return the config with the state folder's passport, which the run's server issues for its invite's secret."""
    passport_path = Path(config.state, PASSPORT_NAME).absolute()
    if not _has_passport_for(config.jurisdiction, passport_path):
        with StateLock(passport_path.parent), PreflightProcess(config, ()) as preflight:
            preflight.wait_for_passport(prove_secret(secret, preflight.found().peer_id))
    return replace(config, passport=str(passport_path))


def _has_passport_for(jurisdiction: str | None, path: Path) -> bool:
    """Return whether a passport is stored, and has the country that the user names, if any."""
    if not path.exists():
        return False
    certified = passports.read(path).payload.jurisdiction
    return not jurisdiction or code_of(jurisdiction, "jurisdiction", [certified]) == certified


def _join_first_rank(ranks: Ranks) -> Swarm:
    """Wait on a later rank until the first one has started the node, and attach to that node.

    Raises:
        NetworkError: The first rank could not join.
    """
    location = ranks.broadcast_bytes(lambda: b"")
    if not location:
        raise NetworkError("the first rank could not join: its error says why")
    pid, shared_fd, file_fd, state, charter_toml = json.loads(location)
    return Swarm(FirstRanksNode(pid, shared_fd, file_fd), files.decode_toml(charter_toml), ranks, Path(state))


def _join_supervised(node: SupervisedNode, ranks: Ranks) -> Swarm:
    """Join as the trainer of `tapestry join --trainer`, once that peer's node has verified the charter.

    Raises:
        UsageError: The script runs on several devices, but has not created its process group.
    """
    from swarm.node.training.link import TrainerEnd

    if node.control is None and ranks.is_first:
        raise UsageError("a script on several devices calls torch.distributed.init_process_group() before swarm.join()")

    def await_charter() -> bytes:
        assert node.control is not None, "only rank 0 has a link to the node"
        return TrainerEnd(node.control).await_charter().encode()

    charter_toml = ranks.broadcast_bytes(await_charter).decode()
    return Swarm(node, files.decode_toml(charter_toml), ranks, node.state)


def _load_policy(policy: PathText | None, charter: PathText | None) -> Policy:
    """Return the policy for the loop's data. Without a policy file, an open run treats all data as open."""
    path = _find_policy_file(policy, charter)
    if path is None:
        # Without a charter file, the node makes this check on the charter that it fetches.
        if charter is not None:
            require_label(OPEN_ONLY.digest, files.read(Path(charter)).charter)
        return OPEN_ONLY

    data_policy = read_policy(path)
    if not is_enough(NONE, data_policy.isolation):
        cause = f"{refusal(*UNCONFINED, data_policy.isolation)}: start it with tapestry join --trainer"
        raise PolicyError(cause, Reason.ISOLATION_TOO_LOW)
    if not data_policy.datasets:
        raise UnlabelledDataError(f"{path} has no [[dataset]]: data without a label is refused")
    return data_policy


def _write_default_policy(folder: Path) -> Path:
    """Write the policy of a loop that has none in a run of `swarm.start`, and return its file."""
    path = folder / "default-policy.toml"
    with disk_errors(folder, "use the folder"):
        folder.mkdir(parents=True, exist_ok=True)
    replace_file(path, [_DEFAULT_POLICY.encode()])
    return path


def _find_policy_file(policy: PathText | None, charter: PathText | None) -> Path | None:
    if policy is not None:
        return Path(policy)
    if charter is None:
        return None
    beside_charter = Path(charter).with_name("policy.toml")
    return beside_charter if beside_charter.exists() else None


def _existing_path(path: PathText | None) -> str | None:
    """Return an optional path in the absolute form that the node needs, or raise UsageError if it does not exist."""
    if path is None:
        return None
    if not Path(path).exists():
        raise UsageError(f"{path} does not exist")
    return str(Path(path).absolute())
