"""The terminal side of `tapestry build`: chooses the device and sandbox, runs stages, and prints their outcome.

A build fine-tunes the Shared Base in *stages*, each of which a sandboxed *worker* trains and scores. A quality check
then accepts or refuses the stage (`quality_check.py`). `display.py` formats what is printed.
"""

import os
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

import msgspec
from rich.console import Console

from peers.cli.long_work import interrupt_on_signals
from peers.cli.output import print_message, print_result
from peers.machine.accelerator import Device, devices_to_use
from peers.machine.discovery import find
from peers.machine.sandbox_level import AllowedLevels, SandboxChoice, choose_level
from peers.models.chatting import chat_lines
from peers.provenance.mark import MODEL_FOLDER
from peers.running.options import parse_sandbox_level
from peers.terminal.wrapping import print_line
from peers.tools.build.display import (
    Progress,
    manifest_fields,
    manifest_lines,
    print_scores,
    stage_line,
    summarise_checks,
)
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import FromWorker
from peers.tools.build.manifest import BuildManifest, read_manifest
from peers.tools.build.rebase import CheckResult
from peers.tools.build.recipe import StageRequest
from peers.tools.build.sources import accounting_for
from peers.tools.build.stages import run_stage
from peers.tools.build.withdrawals import build_withdrawal_lines, is_build_affected, with_current_withdrawals
from swarm.errors import UsageError
from swarm.runtime.install_commands import install_extra
from swarm.sovereignty.policy import read_policy


def choose_machine(
    build: Path, device: Literal["auto", "cpu"], devices: int | None, sandbox: str | None
) -> tuple[SandboxChoice, Device]:
    """Choose the workers' sandbox, their number and their device. A build gets no network, even on open text.

    Raises:
        DeviceError: an accelerator does not start. There is no fallback, because the CPU could take hours.
    """
    if device == "cpu":
        # Otherwise the worker's checkpoints would start the CUDA or ROCm driver.
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    policy = read_policy(Path(read_manifest(build).policy))
    allowed = AllowedLevels(is_open=False, policy_level=policy.isolation, user_level=parse_sandbox_level(sandbox))
    hardware = find(device, [build])
    choice = choose_level(hardware, devices_to_use(hardware, devices), allowed, [build], needs_all=bool(devices))
    if choice.rank_warning:
        print_message(choice.rank_warning)
    return choice, hardware


def require_libraries() -> None:
    """Check that the libraries for the stages `sft` and `dpo` are installed. Raises UsageError."""
    absent = [name for name in ("trl", "datasets") if find_spec(name) is None]
    if absent:
        raise UsageError(f"own models need {' and '.join(absent)}: {install_extra('build')}")


def run_stages(
    build: Path,
    requests: Sequence[StageRequest],
    *,
    as_json: bool,
    is_recipe: bool,
    machine: tuple[SandboxChoice, Device],
) -> tuple[dict[str, Any], str]:
    """Run the stages one after another, and return the build's manifest as a JSON document and as text.

    Args:
        is_recipe: whether the requests are a whole recipe, so that the first one is the build's first stage.
        machine: the result of `choose_machine`.

    Raises:
        BuildError: a stage failed, was refused or was interrupted.
    """
    if any(request.name != "cpt" for request in requests):
        require_libraries()
    sandbox, device = machine
    console = Console(stderr=True)
    manifest = with_current_withdrawals(read_manifest(build))
    if is_build_affected(manifest):  # the user may prefer to stop before hours of training
        for line in build_withdrawal_lines(manifest):
            print_message(line)
    report_unused_once = cache(partial(report_unused_files, manifest))

    def on_message(print_progress: Callable[[FromWorker], None], message: FromWorker) -> None:
        # A worker's first message comes after the policy has allowed the stage, and before hours of training.
        report_unused_once()
        print_progress(message)

    for index, request in enumerate(requests):
        with explain_interrupt(build, "the same command resumes from the last checkpoint"):
            show_message = partial(on_message, progress_printer(request.name))
            position = index if is_recipe else None
            outcome = run_stage(build, request, show_message, position, sandbox, device)
        manifest = outcome.manifest
        if outcome.was_done:
            print_line(console, f"{request.name}: done before")
            continue

        stage = outcome.stage
        print_line(console, stage_line(stage))
        print_scores(console, stage.evaluation, {"base": "Shared Base", "before": "before", "after": "after"})
        if stage.reasons:
            if as_json:
                print_result(manifest_fields(manifest) | report_unused_once(), "", as_json=True)
            raise BuildError(f"stage {stage.number}-{stage.name} is refused: {'; '.join(stage.reasons)}")

    manifest = with_current_withdrawals(manifest)
    lines = [*manifest_lines(manifest), *chat_lines(build / MODEL_FOLDER)]
    return manifest_fields(manifest) | report_unused_once(), "\n".join(lines)


def show_check_result(
    result: CheckResult, title: str, columns: dict[str, str], last_lines: Sequence[str] = (), *, as_json: bool
) -> None:
    """Print the scores of `build evaluate` or `build rebase`. Raises BuildError if the model was refused."""
    console = Console(stderr=as_json)
    print_line(console, f"{title}: held-out bits per byte, lower is better")
    print_scores(console, result.evaluation, columns)
    manifest = with_current_withdrawals(result.manifest)
    document = {
        **manifest_fields(manifest),
        **report_unused_files(result.manifest),
        "evaluation": msgspec.to_builtins(result.evaluation),
        "refused": list(result.reasons),
        "isolation": result.isolation,
    }
    lines = [summarise_checks(result.evaluation), *build_withdrawal_lines(manifest), *last_lines]
    print_result(document, "\n".join(lines), as_json=as_json)
    if result.reasons:
        raise BuildError(f"the quality check refuses it: {'; '.join(result.reasons)}")


def report_unused_files(manifest: BuildManifest) -> dict[str, Any]:
    """Print which data files the build leaves out, and return the same facts for `--json`."""
    accounting = accounting_for(manifest)
    accounting.print_notes()
    return accounting.file_fields


def progress_printer(title: str) -> Callable[[FromWorker], None]:
    """Return a function that prints a worker's messages on stderr, each prefixed with `title`."""
    return Progress(Console(stderr=True), title).show


@contextmanager
def explain_interrupt(build: Path, next_step: str) -> Generator[None]:
    """Turn Ctrl+C or SIGTERM into a BuildError that says what to do next."""
    try:
        with interrupt_on_signals():
            yield
    except KeyboardInterrupt:
        raise BuildError(f"interrupted; {build} is kept: {next_step}") from None
