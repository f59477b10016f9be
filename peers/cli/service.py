"""`tapestry service`: a volunteer's peer in the background.

Each user has at most one service. `install` asks all questions in the terminal, and then has the service manager
execute the hidden command `service run` with the same options.
"""

import inspect
import os
import re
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
from peers.cli.by_address import resolve_peer_options
from peers.cli.long_work import FinalModel, interrupt_on_signals
from peers.cli.output import JsonFlag, print_message, print_result
from peers.machine import windows_errors
from peers.running import state_folders
from peers.running.options import HOOK_VARIABLE, PeerOptions
from peers.running.pausing import parse_hours
from peers.running.power import advice
from peers.running.service_managers import RESTART_S, START_AGAIN, local_service_manager
from swarm.clock import pause_s
from swarm.errors import StateError, TapestryError, UsageError
from swarm.platform.files import remove_file, remove_tree
from swarm.runtime.install_commands import hub_login_command
from swarm.storage.disk import replace_file
from swarm.text.escaping import is_printable

app = typer.Typer(description="Take part in the background, also after a logout or a reboot.")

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
_MAX_BACKOFF_DOUBLINGS = 7


def install(**typed: Any) -> None:
    """Check this machine, ask once, and run the peer as your service. Takes most options of `tapestry join`.

    Type it again to change options, or after an upgrade.
    """
    from peers.cli.returning import with_member_folder
    from peers.running.run import ask_to_take_part

    options, run_at_address = resolve_peer_options(PeerOptions(**typed))
    options = with_member_folder(options)
    manager = local_service_manager()
    if options.invited is None or options.fingerprint is not None or options.member_key:
        raise UsageError("give the run's invite or its server's address, without --fingerprint and --member-key")
    if options.trainer or options.cluster or options.sink:
        raise UsageError("--trainer, --cluster and --sink need a unit of your own (docs/guides/installing.md)")

    state = options.folder.absolute()
    installed_state = manager.state()
    command = [sys.executable, "-P", "-m", "peers", "service", "run", *_service_arguments(options)]
    environment, secrets = _service_environment()
    for text in (*command, *environment.values()):
        if not is_printable(text):
            raise UsageError(f"a service cannot be given {text!r}: leave its control characters out")
    if installed_state not in (None, state):
        raise StateError(
            f"your service already runs the peer in {installed_state}, and two trainers would compete for the same GPU "
            "and cores: type `tapestry service remove` first"
        )
    manager.check()

    screen, _ = peer.check_and_create_screen(options, is_detailed=False)
    screen.run_at_address = run_at_address
    with interrupt_on_signals(), ExitStack() as undo:
        if installed_state is not None:
            print_message("stopping the service; a voter first hands its vote over")
            undo.callback(manager.enable)  # After a refusal, the service continues with its old options.
            manager.stop()
        ask_to_take_part(options, screen)
        manager.file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(manager.file, [manager.definition(command, environment, state)], mode=0o600)
        undo.pop_all()
    manager.enable()

    screen.warn(_describe_omitted_secret(name) for name in secrets)
    screen.warn(advice.for_service(None if options.hours is None else parse_hours(options.hours)))
    note = manager.outlast_logout()
    text = f"The peer now runs as your service, until you type `tapestry service remove`. {note}\n"
    text += f"`tapestry status` shows what it does. Its log: {manager.log}"
    print_result({"file": str(manager.file), "state": str(state), "note": note}, text, as_json=options.as_json)


def _service_environment() -> tuple[dict[str, str], list[str]]:
    """Return the variables that the service inherits, and the names of the secrets that are left out."""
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


def _describe_omitted_secret(name: str) -> str:
    text = f"the service does not get {name}, because it is a secret"
    if name in ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"):
        text += f". If the run's model is gated, store your token with `{hub_login_command()}`"
    return text


def _service_arguments(options: PeerOptions) -> Iterator[str]:
    """Yield the options as arguments that work in any folder. `--name` is left out: the state folder has it."""
    # A pasted invite may contain spaces and line breaks.
    joins = ["".join(text.split()) for text in (options.invite, *(options.join or ())) if text]
    for_service = replace(options, invite=None, join=joins, state=options.folder, yes=True, name=None, as_json=False)
    if options.hook == os.environ.get(HOOK_VARIABLE):  # The service inherits it, which keeps a secret URL out of `ps`.
        for_service = replace(for_service, hook=None)

    for name, value in asdict(for_service).items():
        if value == getattr(PeerOptions, name):
            continue
        flag = f"--{name.replace('_', '-')}"
        items: list[object] = value if isinstance(value, list) else [value]
        for item in items:
            if item is True:
                yield flag
            elif isinstance(item, Path):
                yield f"{flag}={item.absolute()}"
            else:
                yield f"{flag}={item}"


def run(final_model: FinalModel, **typed: Any) -> None:
    """Run `tapestry join` for the service manager. The exit code is 0 only if no work is left."""
    from peers.running.status import save_idle_reason
    from peers.running.totals import Totals

    options = PeerOptions(**typed)
    failures_file = options.folder / "failed-starts"
    rounds_before = Totals(options.folder).contribution.rounds
    try:
        totals = peer.take_part(options, final_model, is_detailed=False)
    except TapestryError as error:
        # Each start loads torch and tests the link, so a lasting refusal must not be tried every few seconds.
        has_contributed = Totals(options.folder).contribution.rounds != rounds_before
        earlier_failures = _count_failure(failures_file, reset=has_contributed)
        wait_s = RESTART_S * 2**earlier_failures
        reason = f"tries again within {wait_s} s: {windows_errors.with_remedy(str(error))}"
        print_message(reason)
        save_idle_reason(options.folder, reason)

        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The manager must be able to end the wait.
        pause_s(wait_s - RESTART_S)  # The manager itself waits for the rest.
        raise typer.Exit(1) from None

    remove_file(failures_file, missing_ok=True)
    save_idle_reason(options.folder, "")
    max_rounds = options.max_rounds or 0
    has_reached_max_rounds = max_rounds > 0 and totals.fields["rounds_committed"] >= max_rounds
    if totals.ended is None and not has_reached_max_rounds:
        raise typer.Exit(START_AGAIN)
    save_idle_reason(options.folder, "its last round is over; `tapestry service remove` cleans up")


def _count_failure(file: Path, *, reset: bool) -> int:
    """Add a failure to the count in the file, and return how many came directly before it, up to a limit."""
    earlier_failures = 0
    if not reset:
        with suppress(OSError, ValueError):
            earlier_failures = min(int(file.read_text(encoding="utf-8")), _MAX_BACKOFF_DOUBLINGS)
    with suppress(StateError):
        replace_file(file, [b"%d" % (earlier_failures + 1)])
    return earlier_failures


# Typer reads a command's options from its signature.
cast(Any, install).__signature__ = inspect.signature(PeerOptions)
cast(Any, run).__signature__ = inspect.signature(peer.join)
app.command()(install)


@app.command()
def remove(
    delete: Annotated[
        bool | None, typer.Option("--delete/--keep", description="The peer's files; a terminal is asked if left out.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """End your service, and offer to delete the peer's key, ledger and copy of the model."""
    from peers.cli.corpus.source import has_terminal
    from peers.data.shards.own import copy_locations

    manager = local_service_manager()
    default_folders = state_folders.default_folders()
    state = manager.state()
    if state is None:
        raise StateError(f"you have no service: {manager.file} is missing or names no state folder")
    print_message("stopping the service; a voter first hands its vote over")
    manager.disable()
    remove_file(manager.file, missing_ok=True)

    candidates = [state, *copy_locations(state)]
    if set(default_folders) <= {state}:  # All peers of a user share the cache, so it goes only with the last one.
        candidates.append(Unix("tapestry").user_cache_path)
    folders = [folder for folder in candidates if folder.is_dir()]
    deletable = [folder for folder in folders if not folder.is_symlink()]
    if state not in default_folders:  # A folder that the user has chosen may hold other things too.
        deletable = [folder for folder in deletable if folder != state]

    if delete is None and deletable and has_terminal():
        names = ", ".join(map(str, deletable))
        delete = typer.confirm(f"Delete the peer's key, ledger and model too ({names})?", err=True)
    if delete and state in folders and state_folders.is_in_use(state):
        raise StateError(f"the service is removed, but another peer uses {state}: stop it, then delete that folder")
    deleted = deletable if delete else []
    for folder in deleted:
        remove_tree(folder)

    kept = [folder for folder in folders if folder.exists()]
    lines = ["The service is removed."]
    lines += [f"deleted: {folder}" for folder in deleted]
    lines += [f"kept: {folder}" for folder in kept]
    if Path(sys.prefix, "uv-receipt.toml").exists():
        lines.append("`uv tool uninstall tapestry-swarm; uv cache clean` removes Tapestry itself.")
    document = {"deleted": list(map(str, deleted)), "kept": list(map(str, kept))}
    print_result(document, "\n".join(lines), as_json=as_json)
