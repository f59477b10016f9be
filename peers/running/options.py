"""The options of `tapestry join`, with their help texts. Each field of `PeerOptions` is one option."""

import os
import sys
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from peers.machine.trainer_options import TrainerOptions
from peers.running.state_folders import state_folder_for
from swarm.charter.countries import code_of
from swarm.errors import UsageError
from swarm.node.lifecycle.paths import DEFAULT_DISK_GB, IDENTITY_NAME, default_state
from swarm.sandbox import levels
from swarm.sovereignty.policy import POLICY_NAME
from swarm.text import display_names

if TYPE_CHECKING:
    from swarm.net.invite import Invite

ANNOUNCE_HELP = "Name, address or multiaddr for others to dial, such as a router's that forwards the port. Repeatable."
CHECKPOINT_DISK_HELP = "An auxiliary peer's disk space for older checkpoints; a third of the free space if left out."
_MAX_DISK_GB = 1e6
_MIN_MEMORY_GB = 0.1
_MAX_MEMORY_GB = 1e6
_MIN_MONTHLY_GB = 0.001
_MAX_MONTHLY_GB = 1e6
_MONTHLY_HELP = "The most traffic in any 31 days, both ways together. The peer pauses while that is used up."
MEMORY_HELP = "The most memory to take; what is free if left out. Vectors that do not fit are kept in files."
FORWARD_HELP = "Ask the router to forward the port to this machine while it runs, by NAT-PMP or UPnP."
_CLUSTER_HELP = "Be the gateway of a cluster's job that shares this folder. States that the job has no internet."
_MACHINE_HELP = (
    "shared: low priority, and pauses for games and on battery; auto: shared without --passport or an invitation."
)
_INVITE_HELP = "The run's invite, or its server's multiaddr or HOST[:PORT]."
_HOOK_HELP = "Gets alarms, a moved server's invite and the finish: a command on its input, a URL as a JSON POST."
_EXAM_HELP = "Multiple-choice questions in --data, labelled for evaluation, to score the Shared Base on. Repeatable."
_EXAM_EVERY_HELP = "Rounds between exams; as few as 2 % of the trainer's time allows if left out."
_MAX_EXAM_ROUNDS = 1_000_000
HOOK_VARIABLE = "TAPESTRY_PEER_HOOK"
_LEVELS = ", ".join(map(levels.format_option, levels.LADDER))
SANDBOX_HELP = f"Level of the trainer's sandbox: {_LEVELS}. The highest that works if left out."


def parse_sandbox_level(text: str | None) -> str | None:
    """Return the level that `--sandbox` names, or None without that option. An unknown one is a `UsageError`."""
    if text is None:
        return None
    level = levels.parse_level(text)
    if level is None:
        raise UsageError(f"--sandbox {text!r} is no level: say one of {_LEVELS}")
    return level


def _option(panel: str | None, text: str, *names: str, **settings: Any) -> Any:
    return typer.Option(*names, description=text, rich_help_panel=panel, **settings)


# Each of these declares an option in one panel of `--help`. The panel without a name comes first.
_common = partial(_option, None)
_run = partial(_option, "Run")
_data = partial(_option, "Data")
_trainer = partial(_option, "Trainer")
_limits = partial(_option, "Limits")
_network = partial(_option, "Network")
_disk = partial(_option, "Disk")
_output = partial(_option, "Output")


@dataclass(frozen=True, kw_only=True)
class _FirstOptions:
    """The options that `--help` lists before `TrainerOptions`. A dataclass begins with the fields of its last base."""

    invite: Annotated[str | None, typer.Argument(description=_INVITE_HELP)] = None

    name: Annotated[
        str | None, _common('A public name for the run\'s page. It is remembered; "" withdraws it.', metavar="TEXT")
    ] = None
    data: Annotated[Path | None, _common("Folder of your text, with a policy.toml; the run's text if left out.")] = None
    hours: Annotated[str | None, _common("Train at these local hours only, such as 22-7.", metavar="FROM-TO")] = None
    monthly_gb: Annotated[float | None, _common(_MONTHLY_HELP, metavar="GB")] = None
    memory_gb: Annotated[float | None, _common(MEMORY_HELP, metavar="GB")] = None
    state: Annotated[Path | None, _common("State folder, one per peer; in ~/.local/state/tapestry if left out.")] = None
    yes: Annotated[bool, _common("Ask no questions; say what was assumed.", "--yes")] = False

    join: Annotated[
        list[str] | None, _run("An invite, or the multiaddr of a bootstrap node or any peer. Repeatable.")
    ] = None
    run_id: Annotated[str | None, _run("Refuse any other run than this one.")] = None
    fingerprint: Annotated[
        str | None, _run("With an invitation: sign only the charter with this fingerprint.", metavar="F")
    ] = None
    member_key: Annotated[
        Path | None, _run("With an invitation: the member's key file; made beside the state folder if left out.")
    ] = None
    passport: Annotated[Path | None, _run("Passport that a member issued to this peer.")] = None
    identity: Annotated[Path | None, _run("Key file; made in the state folder if left out.")] = None
    adopt: Annotated[Path | None, _run("Folder of the model that the run began from; spares its download.")] = None
    restart: Annotated[Path | None, _run("Founders' restart to follow and pass on (`tapestry charter restart`).")] = (
        None
    )

    policy: Annotated[Path | None, _data("Policy file that labels the data, instead of the folder's.")] = None
    jurisdiction: Annotated[
        str | None, _data("The country whose law applies here: a name or an ISO 3166 code.", metavar="COUNTRY")
    ] = None
    exam: Annotated[list[Path] | None, _data(_EXAM_HELP, metavar="FILE")] = None
    exam_every: Annotated[int | None, _data(_EXAM_EVERY_HELP, metavar="ROUNDS", ge=1, le=_MAX_EXAM_ROUNDS)] = None


@dataclass(frozen=True, kw_only=True)
class PeerOptions(TrainerOptions, _FirstOptions):
    """A peer's options as they were typed. The properties derive the values that follow from them."""

    trainer: Annotated[str | None, _trainer("Command of your own script that calls swarm.join(); sandboxed.")] = None
    cluster: Annotated[Path | None, _trainer(_CLUSTER_HELP, metavar="DIR")] = None
    sandbox: Annotated[str | None, _trainer(SANDBOX_HELP, metavar="LEVEL")] = None
    no_trainer: Annotated[
        bool, _trainer("Be an auxiliary peer: average, vote and keep the model, and train nothing.", "--no-trainer")
    ] = False
    stay: Annotated[
        bool, _trainer("With --no-trainer: keep running after the run's finish, to give out the model.", "--stay")
    ] = False

    machine: Annotated[Literal["auto", "shared", "dedicated"], _limits(_MACHINE_HELP)] = "auto"
    max_rounds: Annotated[int | None, _limits("Stop when the Shared Base has reached this round.", ge=1)] = None
    upload_limit: Annotated[float | None, _limits("Send no faster than this.", metavar="MBIT/S", ge=0.1)] = None
    anyway: Annotated[bool, _limits("Start even if this machine is too small, or would wear its disk.", "--anyway")] = (
        False
    )

    listen: Annotated[list[str] | None, _network("Multiaddr to listen on; one lasting TCP port if left out.")] = None
    announce: Annotated[list[str] | None, _network(ANNOUNCE_HELP, metavar="HOST[:PORT]")] = None
    forward_port: Annotated[bool, _network(FORWARD_HELP, "--forward-port")] = False

    data_disk: Annotated[float, _disk("Disk space for the run's text.", metavar="GB", ge=0.001)] = DEFAULT_DISK_GB
    checkpoint_disk: Annotated[float | None, _disk(CHECKPOINT_DISK_HELP, metavar="GB")] = None
    archive: Annotated[
        bool, _disk("Keep the initial weights and all rounds' results, to replay the run.", "--archive")
    ] = False

    metrics: Annotated[str | None, _output("Serve metrics for Prometheus, such as at 127.0.0.1:9100.")] = None
    sink: Annotated[
        list[str] | None,
        _output("Log to wandb:PROJECT or trackio:PROJECT, if the policy's figures_to allows. Repeatable."),
    ] = None
    hook: Annotated[str | None, _output(_HOOK_HELP, metavar="COMMAND|URL", envvar=HOOK_VARIABLE)] = None
    verbose: Annotated[bool, _output("Show all details of the run's cost, and a detailed log.", "--verbose")] = False
    as_json: Annotated[bool, _output("Print one JSON document on stdout; logs go to stderr.", "--json")] = False

    @cached_property
    def invited(self) -> "Invite | None":
        """The run and the addresses of all typed invites, or None without any. A bad invite raises a `UsageError`."""
        # Every command loads this file, and multiaddr is slow to import.
        from swarm.net.invite import Invite, expand_invites, is_invite

        expanded = expand_invites(filter(is_invite, self.join or ()), invite=self.invite)
        return None if expanded.run_id is None else Invite(expanded.run_id, expanded.addresses)

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses through which to enter the run, whether they were typed or come from invites."""
        from swarm.net.invite import expand_invites

        return expand_invites(self.join or (), invite=self.invite).addresses

    @property
    def folder(self) -> Path:
        """The state folder. A run that is joined by an invite has a default folder of its own."""
        if self.state:
            return self.state
        return state_folder_for(self.invited.run_id) if self.invited else default_state()

    @property
    def key_file(self) -> Path:
        return self.identity or self.folder / IDENTITY_NAME

    @property
    def may_rest(self) -> bool:
        """Whether this peer stops training while its run rests. It does not if a program may wait for its end."""
        return not self.trainer and self.cluster is None and self.max_rounds is None

    @property
    def takes_corpora(self) -> bool:
        """Whether the peer trains on text that the run provides."""
        return not (self.data or self.no_trainer or self.cluster)

    @property
    def takes_replay(self) -> bool:
        """Whether the built-in trainer reads the peer's own text, into which it mixes the run's replay corpus."""
        return self.data is not None and not (self.trainer or self.no_trainer or self.cluster)

    @property
    def is_shared(self) -> bool:
        """Whether the machine's owner also uses it, so that the peer has to give way. Volunteers are assumed to."""
        if self.machine != "auto":
            return self.machine == "shared"
        trains_here = self.takes_corpora or self.takes_replay
        return trains_here and not self.passport and os.environ.get("TAPESTRY_DEDICATED") != "1"

    @property
    def unlabelled_data(self) -> Path | None:
        """The data folder if it has no policy and a person can be asked for its labels, and otherwise None."""
        can_ask = not (self.policy or self.yes or self.cluster) and sys.stdin and sys.stdin.isatty()
        if self.data and can_ask and not os.path.lexists(self.data / POLICY_NAME):
            return self.data
        return None

    def country(self, known: Collection[str] = ()) -> str | None:
        """Return the code of `--jurisdiction`, if it was typed. See `code_of` for `known` and for the errors."""
        return None if self.jurisdiction is None else code_of(self.jurisdiction, "--jurisdiction", known)

    @property
    def upload_bps(self) -> int:
        """The upload limit, or 0 for none."""
        return int(1e6 * (self.upload_limit or 0))


def checkpoint_bytes(typed_gb: float | None) -> int | None:
    """Convert `--checkpoint-disk` to bytes, or raise a `UsageError` if it is out of range."""
    if typed_gb is None:
        return None
    if not 0 <= typed_gb <= _MAX_DISK_GB:
        raise UsageError(f"--checkpoint-disk {typed_gb:g}: give 0 to {_MAX_DISK_GB:,.0f} GB")
    return round(typed_gb * 1e9)


def memory_limit_bytes(typed_gb: float | None) -> int | None:
    """Convert `--memory-gb` to bytes, or raise a `UsageError` if it is out of range."""
    if typed_gb is None:
        return None
    if not _MIN_MEMORY_GB <= typed_gb <= _MAX_MEMORY_GB:
        raise UsageError(f"--memory-gb {typed_gb:g}: give {_MIN_MEMORY_GB:g} to {_MAX_MEMORY_GB:,.0f} GB")
    return round(typed_gb * 1e9)


def monthly_bytes(typed_gb: float | None) -> int:
    """Convert `--monthly-gb` to bytes, where 0 means no cap, or raise a `UsageError` if it is out of range."""
    if typed_gb is None:
        return 0
    if not _MIN_MONTHLY_GB <= typed_gb <= _MAX_MONTHLY_GB:
        raise UsageError(f"--monthly-gb {typed_gb:g}: give {_MIN_MONTHLY_GB:g} to {_MAX_MONTHLY_GB:,.0f} GB")
    return round(typed_gb * 1e9)


def parse_display_name(text: str | None) -> str | None:
    """Return the normalised `--name`, which is empty to withdraw a name. An unsuitable one raises a `UsageError`."""
    if text is None:
        return None
    name = display_names.normalise_name(text)
    problem = display_names.find_name_problem(name)
    if problem is not None:
        raise UsageError(f"--name {problem}: type another name")
    return name
