"""Runs `tapestry build auto`: does whatever an earlier try has left undone, and prints the comparison."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from rich.console import Console

from peers.cli.output import print_message, print_result
from peers.data.new_files import find_data_folder
from peers.models.chatting import chat_lines
from peers.provenance.mark import BUILD_MANIFEST_NAME, MODEL_FOLDER
from peers.tools.build import console
from peers.tools.build.auto.display import comparison_table, report_fields, report_lines
from peers.tools.build.auto.inputs import Inputs
from peers.tools.build.auto.report import Report, read_report
from peers.tools.build.auto.stage import NO_START, AutoStage
from peers.tools.build.display import manifest_fields
from peers.tools.build.folder import BuildError, lock_build, recover_manifest, remove_folder
from peers.tools.build.manifest import BuildManifest, read_manifest
from peers.tools.build.quality_check import worst_retention
from peers.tools.build.settings import Limits
from peers.tools.build.withdrawals import build_withdrawal_lines, with_current_withdrawals
from peers.tools.cli.build_inputs import NewBuild, Preparation, prepare_in_process_of_its_own
from swarm.charter import countries
from swarm.errors import StateError, UsageError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sovereignty.policy import find_policy, read_policy

_FORGETTING_UNCHECKED = (
    "nothing has checked whether the build forgets other languages: for that, give your policy text in one, with "
    'uses = ["evaluation"]'
)


@dataclass(frozen=True, kw_only=True)
class AutoOptions:
    """The command's options."""

    base: Path
    alone: bool
    data: Path | None
    policy: Path | None
    round: int | None
    jurisdiction: str
    initial_weights: str | None
    identity: Path | None
    steps: int | None
    learning_rate: float | None
    retention_factor: float
    device: Literal["auto", "cpu"]
    memory_bytes: int | None
    sandbox: str | None


def build_automatically(build: Path, options: AutoOptions, *, as_json: bool) -> None:
    """Make or finish the build, and print its report. Raises TapestryError."""
    if not (options.base / CHARTER_NAME).is_file():
        raise UsageError(f"--base {options.base} is no peer's state folder: `tapestry status` lists them")
    report = None
    if build.exists():
        if not (build / BUILD_MANIFEST_NAME).is_file():
            raise UsageError(f"{build} exists already and is no build: remove it, or name another folder")
        manifest = read_manifest(build)
        report = _finished_report(build, manifest)
        _require_same_request(build, manifest, report, options)

    if report is None or (options.alone and report.alone is None):
        with console.explain_interrupt(build, "the same command resumes from the last checkpoint"):
            _prepare(build, options)
            report = _train(build, options)
    else:
        print_message(f"{build} was done before; for newer rounds or text, build into another folder")
    _show(build, report, as_json=as_json)


def _finished_report(build: Path, manifest: BuildManifest) -> Report | None:
    """Return the report if the automatic stage was accepted. Raises BuildError if the build has other stages."""
    if not manifest.accepted_stages and manifest.rebased is None:
        return None
    report = read_report(build)
    if report is None or [stage.started for stage in manifest.accepted_stages] != [report.started]:
        raise BuildError(f"{build} has stages from another command: give `build auto` another folder")
    return report


def _require_same_request(build: Path, manifest: BuildManifest, report: Report | None, options: AutoOptions) -> None:
    """Refuse options that an existing build would have to ignore."""
    given_and_used: dict[str, tuple[object, object]] = {
        "--base": (options.base.resolve(), Path(manifest.state).resolve()),
        "--data": (options.data and options.data.resolve(), Path(manifest.data_folder).resolve()),
        "--policy": (options.policy and options.policy.resolve(), Path(manifest.policy).resolve()),
        "--round": (options.round, manifest.base.round),
        "--jurisdiction": (_jurisdiction(options, Path(manifest.policy)) or None, manifest.jurisdiction),
    }
    if report is not None:
        given_and_used["--steps"] = (options.steps, report.settings.steps)
        given_and_used["--learning-rate"] = (options.learning_rate, report.settings.learning_rate)
    for option, (given, used) in given_and_used.items():
        if given is not None and given != used:
            raise UsageError(f"{build} was begun with {option} {used}: for {given}, build into another folder")


def _jurisdiction(options: AutoOptions, policy: Path) -> str:
    if not options.jurisdiction:
        return ""
    residencies = [dataset.residency for dataset in read_policy(policy).datasets]
    return countries.code_of(options.jurisdiction, "--jurisdiction", residencies)


def _prepare(build: Path, options: AutoOptions) -> None:
    may_find_start = options.initial_weights is not None or options.identity is not None
    if build.exists() and Inputs(build).read_facts() is not None and not may_find_start:
        return
    preparation = Preparation(
        build=os.fsencode(build),
        state=os.fsencode(options.base),
        new=None if build.exists() else _describe_new_build(options),
        initial_weights=options.initial_weights,
        identity=None if options.identity is None else os.fsencode(options.identity),
    )
    prepare_in_process_of_its_own(preparation)


def _describe_new_build(options: AutoOptions) -> NewBuild:
    data = options.data
    policy = options.policy
    if data is None:
        remembered = find_data_folder(options.base)
        if remembered is None:
            raise UsageError(f"{options.base} does not say where your text is: give its folder with --data")
        data, peer_policy = remembered
        policy = policy or peer_policy
    if not data.exists():
        raise UsageError(f"data folder {data} does not exist: give your text's folder with --data")
    policy = find_policy(data, policy)
    jurisdiction = _jurisdiction(options, policy)
    return NewBuild(data=os.fsencode(data), policy=os.fsencode(policy), round=options.round, jurisdiction=jurisdiction)


def _train(build: Path, options: AutoOptions) -> Report:
    machine = console.choose_machine(build, options.device, 1, options.sandbox)
    inputs = Inputs(build)
    with lock_build(build):
        manifest = recover_manifest(build)
        peer = inputs.read_facts()
        if peer is None:
            raise StateError(f"another command has been at work on {build}: repeat this one")
        stage = AutoStage(build, manifest, peer, machine, options.memory_bytes)
        if options.alone and not stage.has_start:
            raise BuildError(f"--alone cannot train, because {NO_START}")
        for line in build_withdrawal_lines(with_current_withdrawals(manifest)):
            print_message(line)
        console.report_unused_files(manifest)

        report = _finished_report(build, manifest)
        if report is None:
            limits = Limits(retention_factor=options.retention_factor)
            report = stage.train(options.steps, options.learning_rate, limits, console.progress_printer("build"))
        if stage.manifest.accepted_stages:
            if options.alone:
                report = stage.train_alone(report, console.progress_printer("alone"))
            remove_folder(inputs.folder)
        return report


def _show(build: Path, report: Report, *, as_json: bool) -> None:
    manifest = with_current_withdrawals(read_manifest(build))
    if report.texts:
        Console(stderr=as_json).print(comparison_table(report))
    document = manifest_fields(manifest) | {"auto": report_fields(report)}
    stage = manifest.stages[0]
    reasons = stage.reasons
    if reasons:
        if as_json:
            print_result(document, "", as_json=True)
        remedy = f"Repeat the command with a --learning-rate below {report.settings.learning_rate:.2g}"
        if (worst_retention(stage.evaluation) or 0.0) > stage.limits.retention_factor:
            remedy += ", or accept more forgetting with --retention-factor"
        raise BuildError(f"the quality check refuses the build: {'; '.join(reasons)}. {remedy}")
    lines = report_lines(report)
    if worst_retention(stage.evaluation) is None:
        lines.append(_FORGETTING_UNCHECKED)
    lines += [
        *build_withdrawal_lines(manifest),
        f"your model, built on round {manifest.base.round}, is in {build / MODEL_FOLDER}",
        *chat_lines(build / MODEL_FOLDER),
    ]
    print_result(document, "\n".join(lines), as_json=as_json)
