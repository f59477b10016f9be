"""Implements `swarm.start`, with which a script founds a run for its own model, serves it, and trains in it.

    with swarm.start(model) as run:
        print(run.invite)  # the others call swarm.join(INVITE)
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters()))

The run is that of `tapestry found --adopt FILE`, and its server is `tapestry bootstrap` in a child process. It admits
only peers that hold the secret in the invite (`bootstrap/invite_secret.py`). The script joins as any of them does.
"""

import logging
import os
import re
import sys
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from safetensors.torch import save_file
from torch import Tensor, nn

from bootstrap.invite_secret import SecretAdmission, create_secret
from peers.founding.new_run import found_alone
from peers.founding.options import RunOptions
from peers.hosting.server import ServerProcess, direct_addresses, peer_listen_address
from peers.machine.scratch import temporary_folder
from peers.models.state_dict import divide_tensors
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN
from peers.running.state_folders import is_in_use
from swarm.charter import files
from swarm.diloco.handle import Swarm, is_open_here
from swarm.diloco.library import PathText, join
from swarm.diloco.local_parameters import LocalParameters, list_names, read_patterns
from swarm.diloco.model_names import find_slots, match_slots, renamings
from swarm.errors import LineageError, ModelError, NetworkError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.net.addresses import parse_listen_address
from swarm.net.interfaces import bridged_hosts
from swarm.net.invite import Invite, decode, encode_with_secret
from swarm.net.offered import offer_addresses
from swarm.node.lifecycle.paths import BOOTSTRAP_ADDRESS, CHARTER_NAME, founder_key_path
from swarm.platform.files import remove_tree
from swarm.sandbox.start import SHARED_VARIABLE
from swarm.storage.disk import disk_errors
from swarm.vector.flatten import schema_digest

_log = logging.getLogger("tapestry")
_PEER_STATE_NAME = "peer"
"""The state folder of the script's own peer, within the run's folder."""
_MAX_STEM_CHARACTERS = 32


def start(
    model: nn.Module,
    *,
    local: Iterable[str] = (),
    state: PathText | None = None,
    listen: str = BOOTSTRAP_ADDRESS,
    announce: str | None = None,
    policy: PathText | None = None,
    jurisdiction: str | None = None,
    round_seconds: float | None = None,
    max_rounds: int | None = None,
) -> Swarm:
    """Found a run that begins with the weights of `model`, serve it, and join it. A later call resumes that run.

    Others join with `swarm.join(run.invite)`. Only those who hold this invite are admitted, so keep it among them. The
    server stops when the script leaves the run.

    Args:
        local: patterns for the tensors that stay on this machine, as for `Swarm.wrap`, which then needs none. They are
            left out of the initial weights.
        state: the run's folder, by default `train-run` in the current folder for a script `train.py`. The founder's key
            is stored beside it.
        listen: the multiaddr on which the server listens.
        announce: the `HOST[:PORT]` at which others reach the server, if that is not one of this machine's addresses.
        policy: policy file that labels the data this loop trains on.
        jurisdiction: the country of this machine, if the policy keeps its data there.
        round_seconds: the time between rounds, by default what the loops and links need. Only the first call sets it.
        max_rounds: stop when the Shared Base has reached this round.

    Raises:
        UsageError: a pattern in `local` matches nothing, or the script has several ranks or was started by a peer.
        LineageError: the model's config marks it as a member's private build.
        ModelError: the run in `state` was founded for another model.
        StateError: this run is being hosted already, or its folder cannot be used.
        NetworkError: the port is in use, or the server or the node could not come up.
    """
    _require_lone_process()
    _require_shareable(model)
    server_address = str(parse_listen_address(listen))
    patterns = read_patterns(local)
    tensors = _shared_tensors(model, LocalParameters(model, patterns))
    name = _script_name()
    folder = Path(f"{name}-run" if state is None else state).resolve()
    if is_open_here(folder / _PEER_STATE_NAME):
        raise StateError(f"this process hosts the run in {folder} already: call run.close() before you start it again")
    is_new = not (folder / CHARTER_NAME).exists()

    try:
        with ExitStack() as cleanup:
            if is_new:
                _found(folder, tensors, name, round_seconds)
            else:
                _require_same_model(folder, tensors)
            invite = _serve(folder, server_address, announce, cleanup)

            run = join(
                invite,
                bootstrap=direct_addresses(server_address, decode(invite)) if announce else (),
                policy=policy,
                jurisdiction=jurisdiction,
                state=folder / _PEER_STATE_NAME,
                listen=[peer_listen_address(server_address)],
                max_rounds=max_rounds,
            )
            run.host = _ScriptHost(folder, patterns, frozenset(tensors), is_new, cleanup.pop_all())
            return run
    except KeyboardInterrupt:
        raise KeyboardInterrupt("stopped before training began: start the script again to continue") from None


@dataclass
class _ScriptHost:
    """Keeps local tensors out of the run that a script hosts, and stops its server at the end."""

    folder: Path
    patterns: tuple[str, ...]
    """The `local` of `swarm.start`."""
    shared_names: frozenset[str]
    """The tensors of the initial weights."""
    is_new: bool
    """Whether this process has founded the run."""
    server: ExitStack
    discards_run: bool = False

    def local_patterns(self, model: nn.Module, given: Sequence[str]) -> tuple[str, ...]:
        patterns = tuple(dict.fromkeys((*self.patterns, *given)))
        local = LocalParameters(model, patterns)
        shared = match_slots(model, self.shared_names)
        exposed = sorted(name for name, slot in shared.items() if slot.tensor in local)
        if not exposed:
            return patterns

        # Nothing has been trained in a new run, so nothing is lost with it, and the corrected script founds another.
        self.discards_run = self.is_new
        new_folder = "" if self.is_new else f", with another state= than {self.folder}"
        raise UsageError(
            f"`local` names {list_names(exposed)}, which the run's initial weights would share: give it to "
            f"swarm.start(model, local={list(patterns)}) instead of run.wrap{new_folder}"
        )

    def close(self) -> None:
        with suppress(
            KeyboardInterrupt
        ):  # This only cuts the hand-over short, and the script has yet to save its model.
            self.server.close()
        if self.discards_run:
            self.discards_run = False
            remove_tree(self.folder)


def _require_lone_process() -> None:
    if SHARED_VARIABLE in os.environ:
        raise UsageError("`tapestry join --trainer` has started this script in a run that exists: call swarm.join()")
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise UsageError(
            "swarm.start is for a script with one process: host the run with `tapestry found --adopt` and "
            "`tapestry bootstrap`, and call swarm.join on the ranks (docs/guides/frameworks.md)"
        )


def _require_shareable(model: nn.Module) -> None:
    """Refuse a loaded private build. Only its config still has the marker, and it may be part of a larger model."""
    configs = (getattr(module, "config", None) for module in model.modules())
    if any(getattr(config, DOMAIN_KEY, None) == SOVEREIGN for config in configs):
        raise LineageError(
            "this model is a Sovereign Build, which stays home, and every peer would receive its weights: "
            "start the run from the Shared Base instead"
        )


def _script_name() -> str:
    """Return the name of the running script's file, or "swarm" in a notebook or a shell."""
    file = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    stem = re.sub(r"[^\w.-]", "-", Path(file).stem)[:_MAX_STEM_CHARACTERS].strip("_.-")
    return stem or "swarm"


def _shared_tensors(model: nn.Module, local: LocalParameters) -> dict[str, Tensor]:
    """Return the tensors of the model's `state_dict` that are not local. A tied one appears once."""
    named_by_id: dict[int, tuple[str, Tensor]] = {}
    for name, slot in sorted(find_slots(model).items()):
        if slot.is_persistent and slot.tensor not in local:
            named_by_id.setdefault(id(slot.tensor), (name, slot.tensor.detach()))

    tensors = dict(named_by_id.values())
    if not any(tensor.is_floating_point() for tensor in tensors.values()):
        raise ModelError("this model has no parameters to share: leave some of them out of `local`")
    return tensors


def _found(folder: Path, tensors: dict[str, Tensor], name: str, round_seconds: float | None) -> None:
    """Write the folder of a members' run whose initial weights are `tensors`."""
    with disk_errors(folder, "use the folder"):
        folder.parent.mkdir(parents=True, exist_ok=True)
        if folder.exists():
            if any(folder.iterdir()):
                raise StateError(f"{folder} has other files, and no run: give swarm.start another state=")
            folder.rmdir()

    # A key that an earlier attempt has left is used again, because a key is never overwritten.
    founder = Identity.load_or_make(founder_key_path(folder))
    with temporary_folder("tapestry-start-") as scratch:
        weights_file = Path(scratch, "model.safetensors")
        # safetensors takes only contiguous tensors that share no memory.
        copies = {key: tensor.to("cpu", copy=True).contiguous() for key, tensor in tensors.items()}
        save_file(copies, weights_file)
        del copies
        options = RunOptions(name=name, adopt=weights_file, round_seconds=round_seconds)
        run = found_alone(folder, options, founder, _log.info, save_key_as=None)
    for warning in run.warnings:
        _log.warning("%s", warning)


def _require_same_model(folder: Path, tensors: dict[str, Tensor]) -> None:
    charter = files.read(folder / CHARTER_NAME).charter
    layouts = (divide_tensors(renamed, "the model").layout for renamed in renamings(tensors))
    if all(schema_digest(layout.schema) != charter.model.schema_digest for layout in layouts):
        raise ModelError(
            f"the run in {folder} was founded for other tensors than this model shares: restore the earlier model and "
            "`local` to resume it, or give swarm.start another state= to begin a new run"
        )


def _serve(folder: Path, listen: str, announce: str | None, cleanup: ExitStack) -> str:
    """Start the run's server until `cleanup` closes, and return the invite with the run's secret."""
    server = ServerProcess(folder, [f"--listen={listen}", *([f"--announce={announce}"] if announce else [])])
    if is_in_use(server.state):
        raise StateError(
            f"another process hosts the run in {folder}: join it with swarm.join(INVITE), or stop it first"
        )

    create_secret(folder)
    admission = SecretAdmission.load(folder / CHARTER_NAME)
    assert admission is not None, "the run has a secret"

    cleanup.enter_context(server)
    try:
        announced = decode(server.wait_until_listening())
    except NetworkError as error:
        # The server's advice names the options of its command.
        cause = str(error).replace("--listen", 'listen="/ip4/0.0.0.0/tcp/PORT"').replace("--announce", "announce=")
        raise NetworkError(cause) from None

    # Other servers come and go, so they are left out of an invite that has to stay the same.
    (server_id,) = admission.charter.genesis.peers
    invite = Invite(announced.run_id, tuple(address for address in announced.addresses if address.endswith(server_id)))
    limits = offer_addresses(invite.addresses, bridged_hosts()).limits
    if limits:
        _log.warning("%s (docs/guides/networks.md)", limits)
    return encode_with_secret(invite, admission.secret)
