"""`tapestry service` and `tapestry status`: a volunteer's peer in the background. Each user has at most one service."""

import inspect
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated, Any, cast

import typer
from platformdirs.unix import Unix

from peers.cli import peer
from peers.cli.long_work import FinalModel, interrupt_on_signals
from peers.cli.output import JsonFlag, print_message, print_result
from peers.cli.pause import StateOption
from peers.running import state_folders
from peers.running.options import PeerOptions
from peers.running.pausing import parse_hours
from peers.running.power import advice
from peers.running.service_managers import RESTART_S, START_AGAIN, local_service_manager
from swarm.clock import pause_s
from swarm.errors import StateError, TapestryError, UsageError
from swarm.storage.disk import replace_file
from swarm.text.escaping import is_printable, printable

app = typer.Typer(help="Take part in the background, also after a logout or a reboot.")

# A service starts without the shell's variables, so it is given those with which `install` has checked the machine.
# They are chosen by library rather than by name, because every release of a library adds some.
_INHERITED_PATTERNS = (
    r"TAPESTRY_\w+",
    r"PATH|PYTHONPATH|(LD|DYLD|DYLD_FALLBACK)_LIBRARY_PATH|LD_PRELOAD|CC|CXX",  # programs and libraries
    r"XDG_(STATE|CACHE|CONFIG|DATA)_HOME",
    r"TZ|LANG|LANGUAGE|LC_\w+",  # --hours and the country depend on these
    r"(?i:(https?|all|no)_proxy)|SSL_CERT_\w+|(REQUESTS|CURL)_CA_BUNDLE",
    r"\w+_VISIBLE_DEVICES",
    r"(CUDA|NVIDIA|NCCL|CUBLAS|CUBLASLT|CUDNN)_\w+",
    r"(HSA|HIP|HIPBLASLT|ROCM|ROCR|ROCBLAS|RCCL|MIOPEN|AMD|GPU)_\w+",
    r"(ZE|ZES|ONEAPI|SYCL|UR|CCL|FI)_\w+",  # Intel's GPUs
    r"(OMP|GOMP|KMP|MKL|OPENBLAS|ONEDNN|DNNL|MALLOC)_\w+",  # CPUs
    r"(PYTORCH|TORCH|TORCHDYNAMO|TORCHINDUCTOR|TRITON|GLOO)_\w+",
    r"(HF|HUGGINGFACE|HUGGING_FACE|TRANSFORMERS|TOKENIZERS)_\w+",
)
_INHERITED = re.compile("|".join(_INHERITED_PATTERNS))
# Secrets stay out of the service's file, which backups and dotfile repositories may copy.
_SECRET = re.compile(r"(?!\w+_DISABLE_)\w+_(TOKEN|KEY|SECRET|PASSWORD)")
_NAMES_A_PATH = re.compile(r"\w+_(HOME|CACHE|DIR|FILE|PATH|BUNDLE)")
_MAX_DOUBLINGS = 7


def install(**typed: Any) -> None:
    """Check this machine, ask once, and run the peer as your service. Takes the options of `tapestry join`.

    Type it again to change options, or after an upgrade.
    """
    from peers.running.run import ask_to_take_part

    options, manager = PeerOptions(**typed), local_service_manager()
    if options.invited is None or options.fingerprint is not None or options.member_key:
        raise UsageError("give the run's invite, without --fingerprint and --member-key")
    if options.trainer or options.cluster or options.sink:
        raise UsageError("--trainer, --cluster and --sink need a unit of your own (docs/guides/installing.md)")
    state, before = options.folder.absolute(), manager.state()
    command = [sys.executable, "-P", "-m", "peers", "service", "run", *_words(options)]
    environment, secrets = _service_environment()
    if odd := [word for word in (*command, *environment.values()) if not is_printable(word)]:
        raise UsageError(f"a service cannot be given {odd[0]!r}: leave its control characters out")
    if before not in (None, state):
        raise StateError(
            f"your service already runs the peer in {before}, and two trainers would compete for the same GPU and "
            "cores: type `tapestry service remove` first"
        )
    manager.check()
    screen, _ = peer.check_and_create_screen(options, is_detailed=False)
    with interrupt_on_signals(), ExitStack() as undo:
        if before is not None:
            print_message("stopping the service; a voter first hands its vote over")
            undo.callback(manager.enable)  # after a refusal, it goes on with its old options
            manager.stop()
        ask_to_take_part(options, screen)
        manager.file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(manager.file, [manager.definition(command, environment, state)], mode=0o600)
        undo.pop_all()
    manager.enable()
    screen.warn(_secret_left_out(name) for name in secrets)
    screen.warn(advice.for_service(None if options.hours is None else parse_hours(options.hours)))
    note = manager.outlast_logout()
    text = f"The peer now runs as your service, until you type `tapestry service remove`. {note}\n"
    text += f"`tapestry status` shows what it does. Its log: {manager.log}"
    print_result({"file": str(manager.file), "state": str(state), "note": note}, text, as_json=options.as_json)


def _service_environment() -> tuple[dict[str, str], list[str]]:
    """Returns the variables that the service inherits, and the names of the secrets that are left out."""
    environment: dict[str, str] = {}
    secrets: list[str] = []
    for name, value in os.environ.items():
        if not _INHERITED.fullmatch(name):
            continue
        if _SECRET.fullmatch(name):
            secrets.append(name)
        elif value and _NAMES_A_PATH.fullmatch(name) and os.path.lexists(value):
            environment[name] = str(Path(value).absolute())  # the service runs in another folder
        else:
            environment[name] = value
    return environment, secrets


def _secret_left_out(name: str) -> str:
    text = f"the service does not get {name}, because it is a secret"
    if name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
        text += ". If the run's model is gated, store your token with `hf auth login`"
    return text


def _words(options: PeerOptions) -> Iterator[str]:
    """The options as a command line that works in any folder. The state folder remembers the name."""
    joins = ["".join(each.split()) for each in (options.invite, *(options.join or ())) if each]
    lasting = replace(options, invite=None, join=joins, state=options.folder, yes=True, name=None, as_json=False)
    for name, value in asdict(lasting).items():
        if value != getattr(PeerOptions, name):
            for each in value if isinstance(value, list) else [value]:
                flag = f"--{name.replace('_', '-')}"
                yield flag if each is True else f"{flag}={each.absolute() if isinstance(each, Path) else each}"


def run(final_model: FinalModel, **typed: Any) -> None:
    """Run `tapestry join` for the service manager. The exit code is 0 only if no work is left."""
    from peers.running.status import save_idle_reason
    from peers.running.totals import Totals

    options = PeerOptions(**typed)
    counter, rounds = options.folder / "failed-starts", Totals(options.folder).contribution.rounds
    try:
        totals = peer.take_part(options, final_model, is_detailed=False)
    except TapestryError as error:
        # Each start loads torch and tests the link, so a lasting refusal must not be tried every few seconds.
        failures = 0
        with suppress(OSError, ValueError):
            failures = min(int(counter.read_text()), _MAX_DOUBLINGS) * (
                Totals(options.folder).contribution.rounds == rounds
            )
        with suppress(StateError):
            replace_file(counter, [b"%d" % (failures + 1)])
        print_message(reason := f"tries again within {RESTART_S * 2**failures} s: {error}")
        save_idle_reason(options.folder, reason)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        pause_s(RESTART_S * (2**failures - 1))
        raise typer.Exit(1) from None
    counter.unlink(missing_ok=True)
    save_idle_reason(options.folder, "")
    if totals.ended is None and not 0 < (options.max_rounds or 0) <= totals.fields["rounds_committed"]:
        raise typer.Exit(START_AGAIN)
    save_idle_reason(options.folder, "its last round is over; `tapestry service remove` cleans up")


cast(Any, install).__signature__ = inspect.signature(PeerOptions)
cast(Any, run).__signature__ = inspect.signature(peer.join)
app.command()(install)


@app.command()
def remove(
    delete: Annotated[
        bool | None, typer.Option("--delete/--keep", help="The peer's files; a terminal is asked if left out.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """End your service, and offer to delete the peer's key, ledger and copy of the model."""
    from peers.cli.corpus.source import has_terminal
    from peers.data.shards.own import copy_locations

    manager, usual = local_service_manager(), state_folders.default_folders()
    if (state := manager.state()) is None:
        raise StateError(f"you have no service: {manager.file} is missing or names no state folder")
    print_message("stopping the service; a voter first hands its vote over")
    manager.disable()
    manager.file.unlink(missing_ok=True)
    cache = [Unix("tapestry").user_cache_path] if set(usual) <= {state} else []  # all peers of a user share it
    folders = [each for each in (state, *copy_locations(state), *cache) if each.is_dir()]
    # A folder that the user has chosen may hold other things too.
    ours = [each for each in folders if not each.is_symlink() and (each != state or state in usual)]
    if delete is None and ours and has_terminal():
        delete = typer.confirm(f"Delete the peer's key, ledger and model too ({', '.join(map(str, ours))})?", err=True)
    if delete and state in folders and state_folders.is_in_use(state):
        raise StateError(f"the service is removed, but another peer uses {state}: stop it, then delete that folder")
    for folder in ours if delete else ():
        shutil.rmtree(folder)
    found = {"deleted": [str(one) for one in ours if delete], "kept": [str(one) for one in folders if one.exists()]}
    lines = ["The service is removed.", *(f"{word}: {path}" for word, paths in found.items() for path in paths)]
    if Path(sys.prefix, "uv-receipt.toml").exists():
        lines.append("`uv tool uninstall tapestry-swarm && uv cache clean` removes Tapestry itself.")
    print_result(found, "\n".join(lines), as_json=as_json)


def status(state: StateOption = None, as_json: JsonFlag = False) -> None:
    """Show what this machine's peers do, and what they have given and sent."""
    from peers.running.status import full_disk_warning, read_activity, read_idle_reason
    from peers.running.totals import Totals
    from swarm.charter import files
    from swarm.node.lifecycle.paths import CHARTER_NAME

    if state is not None and not (state / "lock").exists():
        raise UsageError(f"{state} is no peer's state folder")
    manager, peers, lines = local_service_manager(), list[dict[str, object]](), list[str]()
    served = manager.state()
    for folder in (
        [state.absolute()] if state else dict.fromkeys(filter(None, (served, *state_folders.default_folders())))
    ):
        name, given, is_service = folder.name, Totals(folder).contribution, folder == served
        with suppress(TapestryError):
            name = files.read(folder / CHARTER_NAME).charter.run.name
        runs = folder.is_dir() and state_folders.is_in_use(folder)
        doing = read_activity(folder) if runs else "not running"
        if is_service and not runs:
            doing = read_idle_reason(folder) or (
                "starting" if manager.is_active() else f"not running; see {manager.log}"
            )
        doing = full_disk_warning(folder) or doing
        facts = {"is_service": is_service, "is_running": runs, "doing": doing, "given": given}
        peers.append({"run": name, "state": str(folder), **facts})
        lines += [f"{name}{' (service)' * is_service}: {doing}", f"  {given.sentence}", f"  state folder: {folder}"]
    text = "\n".join(map(printable, lines)) or "You have no peer here. `tapestry service install INVITE` starts one."
    print_result({"peers": peers}, text, as_json=as_json)
