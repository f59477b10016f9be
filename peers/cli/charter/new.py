"""`tapestry charter new`: writes the charter of a run with several founders, or with borders between regions."""

import inspect
from pathlib import Path
from typing import Annotated, Any, cast, get_origin

import typer

from peers.cli import arguments
from peers.cli.charter.text import format_model_size, quorum_warnings
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.founding.options import PEOPLE_PANEL, RELEASED_DEFAULTS, RunOptions, option
from peers.founding.pacing import explain_pacing
from swarm.charter import manifest
from swarm.charter.signing import run_id
from swarm.errors import UsageError
from swarm.text.escaping import shell_word


def new(
    context: typer.Context,
    out: Annotated[Path, typer.Argument(help="Where to write the charter (TOML); must not exist yet.")],
    name: Annotated[str, option(None, "TEXT", "Name of the run, for people.")],
    region: Annotated[
        list[str], option(None, "NAME=COUNTRY,...", "A region and its countries, by name or code. Repeat for each.")
    ],
    genesis: Annotated[list[str], option(None, "MEMBER=PEERID", "A peer that votes in round 1. Repeat for each.")],
    member: Annotated[list[str] | None, option(None, "NAME=KEYID", "A member and its key. Repeatable.")] = None,
    founder: Annotated[
        list[str] | None, option(None, "KEYID", "A key that signs the charter; the members' if left out.")
    ] = None,
    config: Annotated[Path | None, option(None, "FILE", "A transformers config (JSON) of any causal LM.")] = None,
    witness: Annotated[
        list[str] | None,
        option(PEOPLE_PANEL, "PEERID", "Peer that votes but never reduces, such as a bootstrap node. Repeat for more."),
    ] = None,
    json: JsonFlag = False,
    **values: Any,
) -> None:
    """Write an unsigned charter and, beside it, the state that the run begins from."""
    from peers.founding.charter import initial_weights_path, write_charter
    from peers.founding.presets import RELEASED

    state_file = arguments.require_new_file(initial_weights_path(arguments.require_new_file(out)))
    named = (arguments.parse_name_value(text, "--member") for text in member or [])
    members = tuple(manifest.Member(name=each, key=arguments.parse_peer(key, "--member")) for each, key in named)
    keys = tuple(arguments.parse_peer(text, "--founder") for text in founder or [each.key for each in members])
    if not keys:
        raise UsageError("somebody must sign the charter: give --member or --founder")
    if config is None and values["adopt"] is None:
        raise UsageError("give either --config or --adopt")
    # A default that was not typed stays open, since the preset may know better once it has seen the model.
    left_open = {each for each in values if getattr(RunOptions, each) is None and not arguments.is_typed(context, each)}
    options = RunOptions(
        name=name,
        members=members,
        founders=keys,
        genesis=_genesis(genesis, witness or []),
        config_json=arguments.read_model_config(config, values["adopt"]),
        regions=tuple(arguments.parse_region(text) for text in region),
        **{each: value for each, value in values.items() if each not in left_open},
    )
    with interrupt_on_signals(), ProgressReporter() as doing:
        charter, warnings = write_charter(out, options, RELEASED, doing.report)
    pacing = explain_pacing(charter, options)
    notes = "".join(f"note: {text}\n" for text in (*quorum_warnings(charter), *_small_regions(charter)))
    notes += "".join(f"warning: {text}\n" for text in warnings)
    founders, training = charter.founders, charter.training
    size = f"{charter.model.parameters:,} parameters"
    if charter.model.is_adapter:
        size = format_model_size(charter.model)
        notes = (
            f"an inner step has {training.batch_size:,} x {training.sequence_length:,} tokens (--batch-size, "
            f"--sequence-length), at a rate of {training.inner_lr:g} (--inner-lr)\n{notes}"
        )
    print_result(
        {"file": str(out), "state_file": str(state_file), "run_id": run_id(charter), "warnings": warnings}
        | {"parameters": charter.model.parameters, "state_digest": charter.model.state_digest}
        | {"waits": charter.training.waits, "fragments": charter.training.fragments, "pacing": pacing},
        f"run {run_id(charter)}\ncharter in {out}, state 0 in {state_file} "
        f"({size})\n{pacing}\n{notes}"
        f"next: {founders.threshold} of {len(founders.keys)} founders run "
        f"`tapestry charter sign {shell_word(out)} --identity KEY`",
        as_json=json,
    )


# Typer reads a command's options from its signature.
cast(Any, new).__signature__ = inspect.Signature(
    [
        *(each for each in inspect.signature(new).parameters.values() if each.name != "values"),
        *(
            each.replace(default=getattr(RELEASED_DEFAULTS, each.name))
            for each in inspect.signature(RunOptions).parameters.values()
            if get_origin(each.annotation) is Annotated
        ),
    ]
)


def _genesis(peers: list[str], witnesses: list[str]) -> manifest.Genesis:
    electors = [arguments.parse_voting_peer(text, "--genesis") for text in peers]
    return manifest.Genesis(
        peers=tuple(peer for _, peer in electors),
        members=tuple(name for name, _ in electors) if any(name for name, _ in electors) else (),
        witnesses=tuple(arguments.parse_peer(text, "--witness") for text in witnesses),
    )


def _small_regions(charter: manifest.Charter) -> list[str]:
    """A note if the members are too few to fill every region, unless they have peers in several."""
    least, regions, rule = charter.reduce.min_members, len(charter.regions), charter.aggregation
    is_masked = isinstance(rule, manifest.SecureSum) and rule.across_regions
    if is_masked or 1 in (least, regions) or len(charter.members) + charter.admits_volunteers >= least * regions:
        return []
    return [
        f"updates leave a region only if {least} members have peers in it. If they have not, name all countries in one "
        "--region, or add --aggregation secure_sum --mask-across-regions"
    ]
