"""`tapestry build`: fine-tunes the Shared Base into a member's own model, stage by stage, on the member's machine.

This module only defines the commands. Each imports `peers.tools.build` when it runs, so that `--help` stays fast.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import msgspec
import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, print_message, print_result
from peers.running.options import SANDBOX_HELP, memory_limit_bytes
from peers.terminal.option_names import name_options_in_errors
from swarm.charter import countries
from swarm.clock import unix_s
from swarm.errors import TapestryError, UsageError
from swarm.identity.key import Identity
from swarm.sovereignty.policy import find_policy, read_policy
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from peers.tools.build.settings import StageName

app = typer.Typer(description="Fine-tune the Shared Base into your own model (CPT, SFT, DPO); nothing of it leaves.")

Build = Annotated[Path, typer.Argument(metavar="BUILD", description="The build's folder.")]
Base = Annotated[Path, typer.Option("--base", description="State folder of a peer; its records prove the Shared Base.")]
Round = Annotated[
    int | None, typer.Option("--round", ge=0, description="Round to take the base of; the last if left out.")
]
Data = Annotated[
    list[str], typer.Option("--data", description="A data set's name in the policy file. Repeat for more.")
]
_training = partial(typer.Option, rich_help_panel="Training")
_checks = partial(typer.Option, rich_help_panel="Checks")
_machine = partial(typer.Option, rich_help_panel="Machine")
Device = Annotated[
    Literal["auto", "cpu"], _machine(description="auto: the accelerator, where this machine has one; or cpu.")
]
Devices = Annotated[
    int | None, _machine(ge=1, le=64, description="How many devices train together; all accelerators if left out.")
]
Sandbox = Annotated[str | None, _machine(metavar="LEVEL", description=SANDBOX_HELP)]
_OPTIONS = {
    key: f"--{key.replace('_', '-')}"
    for key in ("batch_size", "learning_rate", "sequence_length", "retention_factor", "max_exposure_bits")
}
"""The option for each recipe key that an error about a single stage can name. Typer itself checks the other options."""


@app.command("auto")
def auto(
    build: Build,
    base: Base,
    alone: Annotated[
        bool,
        typer.Option("--alone", description="Also train the starting model alone for as many own steps, to compare."),
    ] = False,
    data: Annotated[
        Path | None, typer.Option(description="Folder of the member's data; the peer's if left out.")
    ] = None,
    policy: Annotated[Path | None, typer.Option(description="Policy file; that of the data if left out.")] = None,
    round_number: Round = None,
    jurisdiction: Annotated[
        str, typer.Option(metavar="COUNTRY", description="Where this machine is; where the peer is if left out.")
    ] = "",
    steps: Annotated[
        int | None, _training(ge=2, le=10**6, description="The most steps; if left out, half of yours in the run.")
    ] = None,
    learning_rate: Annotated[
        float | None, _training(description="Peak learning rate; follows the run's if left out.")
    ] = None,
    retention_factor: Annotated[
        float, _checks(description="Refuse a build whose loss in other languages exceeds this multiple of the base's.")
    ] = 1.25,
    initial_weights: Annotated[
        str | None, _checks(metavar="PATH", description="The run's starting model, if it is not found.")
    ] = None,
    identity: Annotated[Path | None, _checks(description="A member's key, to fetch that model from the run.")] = None,
    device: Device = "auto",
    memory_gb: Annotated[
        float | None, _machine(metavar="GB", description="Memory to plan with, as for `join`.")
    ] = None,
    sandbox: Sandbox = None,
    as_json: JsonFlag = False,
) -> None:
    """Tune the Shared Base on your peer's own text, without a recipe, and show what you have gained."""
    from peers.tools.cli.build_auto import AutoOptions, build_automatically

    for option, value in (("--learning-rate", learning_rate), ("--retention-factor", retention_factor)):
        if value is not None and not 0 < value < math.inf:
            raise UsageError(f"{option} is {value}, expected a number above 0")
    options = AutoOptions(
        base=arguments.require_existing(base, "--base"),
        alone=alone,
        data=data,
        policy=policy,
        round=round_number,
        jurisdiction=jurisdiction,
        initial_weights=initial_weights,
        identity=identity,
        steps=steps,
        learning_rate=learning_rate,
        retention_factor=retention_factor,
        device=device,
        memory_bytes=memory_limit_bytes(memory_gb),
        sandbox=sandbox,
    )
    build_automatically(build, options, as_json=as_json)


@app.command("new")
def new(
    build: Build,
    base: Base,
    data: Annotated[
        Path, typer.Option(description="Folder of the member's data, with a policy.toml that labels all of it.")
    ],
    policy: Annotated[Path | None, typer.Option(description="Policy file; DATA/policy.toml if left out.")] = None,
    round_number: Round = None,
    member: Annotated[str, typer.Option(description="Whose build it is.")] = "",
    jurisdiction: Annotated[
        str, typer.Option(metavar="COUNTRY", description="Where this machine is; sovereign and private data need it.")
    ] = "",
    as_json: JsonFlag = False,
) -> None:
    """Verify a Shared Base from the charter on, and begin a build on it."""
    from peers.tools.build import console
    from peers.tools.build.begin import begin_build
    from peers.tools.build.display import manifest_fields
    from peers.tools.build.withdrawals import build_withdrawal_lines

    arguments.require_existing(base, "--base")
    arguments.require_existing(data, "--data")
    policy_path = find_policy(data, policy)
    if jurisdiction:
        residencies = [dataset.residency for dataset in read_policy(policy_path).datasets]
        jurisdiction = countries.code_of(jurisdiction, "--jurisdiction", residencies)

    manifest = begin_build(build, base, round_number, data, policy_path, member, jurisdiction, print_message)
    lines = [
        f"verified: the Shared Base of round {manifest.base.round}",
        *build_withdrawal_lines(manifest),
        f"next: `tapestry build run {shell_word(build)} --recipe FILE`",
    ]
    print_result(manifest_fields(manifest) | console.report_unused_files(manifest), "\n".join(lines), as_json=as_json)


@app.command("run")
def run(
    build: Build,
    recipe: Annotated[Path, typer.Option(description="The stages in order, as TOML (docs/reference/recipe.md).")],
    identity: Annotated[
        Path | None, typer.Option(description="Key file: sign where the model comes from (`tapestry lineage sign`).")
    ] = None,
    tier: arguments.TierOption = "public",
    device: Device = "auto",
    devices: Devices = None,
    sandbox: Sandbox = None,
    as_json: JsonFlag = False,
) -> None:
    """Run the stages of a recipe in order, skipping those that are done already."""
    from peers.tools.build import console
    from peers.tools.build.lineage import sign_build
    from peers.tools.build.recipe import read_recipe

    audience = arguments.parse_tier(tier)
    key = None if identity is None else Identity.load(identity)  # fails now rather than after hours of training
    requests = read_recipe(recipe)
    machine = console.choose_machine(build, device, devices, sandbox)
    document, text = console.run_stages(build, requests, as_json=as_json, is_recipe=True, machine=machine)
    if key is not None:
        signed = sign_build(build, key, tier=audience, at=unix_s())
        document["statement"] = str(signed.file)
    print_result(document, text, as_json=as_json)


def _make_stage_command(name: "StageName", summary: str) -> Callable[..., None]:
    """Return the command that runs one stage of this kind, with its settings as options instead of a recipe."""

    def command(
        build: Build,
        data: Data,
        method: Annotated[
            Literal["lora", "full"], _training(description="A LoRA adapter, which can be rebased; or full fine-tuning.")
        ] = "lora",
        steps: Annotated[int, _training(ge=1, description="Optimiser steps.")] = 100,
        batch_size: Annotated[int, _training(ge=1, description="Sequences per step.")] = 8,
        learning_rate: Annotated[float, _training(description="Peak learning rate.")] = 5e-4,
        sequence_length: Annotated[
            int, _training(ge=64, description="Tokens (bytes) per sequence; a canary must fit in.")
        ] = 256,
        seed: Annotated[int, _training(ge=0, description="Seed of the order of data.")] = 0,
        retention_factor: Annotated[
            float,
            _checks(description="Refuse a stage whose loss in other languages exceeds this multiple of the base's."),
        ] = 1.25,
        max_exposure_bits: Annotated[
            float, _checks(description="Refuse a stage that gives a canary a higher exposure than this.")
        ] = 9.0,
        device: Device = "auto",
        devices: Devices = None,
        sandbox: Sandbox = None,
        as_json: JsonFlag = False,
    ) -> None:
        from peers.tools.build import console
        from peers.tools.build.manifest import read_manifest
        from peers.tools.build.recipe import StageRequest, check_request
        from peers.tools.build.settings import Canaries, Limits, Settings

        settings = Settings(
            steps=steps, batch_size=batch_size, learning_rate=learning_rate, sequence_length=sequence_length, seed=seed
        )
        limits = Limits(retention_factor=retention_factor, max_exposure_bits=max_exposure_bits)
        request = StageRequest(name, tuple(data), method, settings, Canaries(), limits)
        with name_options_in_errors(_OPTIONS):
            check_request(request, "the command line")

        # No option names evaluation tasks, so the quality check keeps those of the previous stage.
        earlier_stages = read_manifest(build).accepted_stages
        if earlier_stages:
            request = replace(request, limits=msgspec.structs.replace(limits, tasks=earlier_stages[-1].limits.tasks))

        machine = console.choose_machine(build, device, devices, sandbox)
        document, text = console.run_stages(build, [request], as_json=as_json, is_recipe=False, machine=machine)
        print_result(document, text, as_json=as_json)

    command.__doc__ = summary
    return command


app.command("cpt", hidden=True)(_make_stage_command("cpt", "Private continued pre-training, on text."))
app.command("sft", hidden=True)(
    _make_stage_command("sft", "Supervised fine-tuning, on JSON lines of prompt and completion, or of messages.")
)
app.command("dpo", hidden=True)(
    _make_stage_command("dpo", "Preference alignment (DPO), on JSON lines of prompt, chosen and rejected.")
)


@app.command("evaluate")
def evaluate(build: Build, device: Device = "auto", sandbox: Sandbox = None, as_json: JsonFlag = False) -> None:
    """Score the build's model and its Shared Base again; exit 1 if the quality check would refuse it now."""
    from peers.tools.build import console
    from peers.tools.build.rebase import evaluate_build

    with console.explain_interrupt(build, "the same command scores it"):
        machine = console.choose_machine(build, device, 1, sandbox)
        result = evaluate_build(build, console.progress_printer("evaluate"), *machine)
    columns = {"base": "Shared Base", "after": "model"}
    console.show_check_result(result, "the current model", columns, as_json=as_json)


@app.command("rebase")
def rebase(
    build: Build,
    base: Base,
    out: Annotated[Path, typer.Option(description="Folder of the new build; the old one stays as it is.")],
    round_number: Round = None,
    device: Device = "auto",
    sandbox: Sandbox = None,
    as_json: JsonFlag = False,
) -> None:
    """Put the build's adapters on a newer Shared Base, and say what that gained or lost."""
    from peers.models.chatting import chat_lines
    from peers.provenance.mark import MODEL_FOLDER
    from peers.tools.build import console
    from peers.tools.build.rebase import rebase as rebase_build

    arguments.require_existing(base, "--base")
    with console.explain_interrupt(build, "the same command begins anew"):
        machine = console.choose_machine(build, device, 1, sandbox)
        result = rebase_build(build, base, round_number, out, console.progress_printer("rebase"), *machine)
    title = f"on the Shared Base of round {result.manifest.base.round}"
    columns = {"base": "new Shared Base", "before": "before", "after": "rebased"}
    console.show_check_result(result, title, columns, chat_lines(out / MODEL_FOLDER), as_json=as_json)


@app.command("show")
def show_build(
    build: Build,
    state: Annotated[
        Path | None,
        typer.Option(description="State folder that knows the run's withdrawals; that of the base if left out."),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Print what a build was made from, how far it is, and whether withdrawn data affects it."""
    from peers.tools.build.display import manifest_fields, manifest_lines
    from peers.tools.build.manifest import read_manifest
    from peers.tools.build.withdrawals import find_state_folder, with_withdrawals_of

    manifest = read_manifest(build)
    if state is not None:
        manifest = with_withdrawals_of(manifest, arguments.require_existing(state, "--state"))
    else:
        try:
            manifest = with_withdrawals_of(manifest, find_state_folder(manifest) or Path(manifest.base.checkpoint))
        except (TapestryError, OSError) as error:
            print_message(f"data may have been withdrawn since, which only --state can show ({error})")
    print_result(manifest_fields(manifest), "\n".join(manifest_lines(manifest)), as_json=as_json)
