"""`tapestry charter new`: writes the charter of a run with several founders, or with borders between regions.

Besides the options below, the command has one for each field of `RunOptions` that has a help text.
"""

import inspect
from pathlib import Path
from typing import Annotated, Any, cast, get_origin

import typer

from peers.cli import arguments
from peers.cli.charter.text import faults_json, format_model_size, quorum_warnings
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.founding.options import PEOPLE_PANEL, RELEASED_DEFAULTS, RunOptions, option
from peers.founding.pacing import explain_pacing
from swarm.charter import manifest
from swarm.charter.faults import describe_faults
from swarm.charter.signing import run_id
from swarm.errors import UsageError
from swarm.text.escaping import shell_word


def new(
    context: typer.Context,
    out: Annotated[Path, typer.Argument(description="Where to write the charter (TOML); must not exist yet.")],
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
        option(PEOPLE_PANEL, "PEERID", "Peer that only votes, such as a bootstrap node. Repeatable."),
    ] = None,
    json: JsonFlag = False,
    **run_options: Any,
) -> None:
    """Write an unsigned charter and, beside it, the run's initial weights."""
    from peers.founding.charter import initial_weights_path, write_charter
    from peers.founding.presets import RELEASED

    arguments.require_new_file(out)
    weights_file = arguments.require_new_file(initial_weights_path(out))
    members = tuple(_parse_member(text) for text in member or [])
    founder_ids = founder or [entry.key for entry in members]
    founders = tuple(arguments.parse_peer(text, "--founder") for text in founder_ids)
    if not founders:
        raise UsageError("somebody must sign the charter: give --member or --founder")
    if config is None and run_options["adopt"] is None:
        raise UsageError("give either --config or --adopt")

    # A default that was not typed stays open, since the preset may know better once it has seen the model.
    decided = {
        field: value
        for field, value in run_options.items()
        if getattr(RunOptions, field) is not None or arguments.is_typed(context, field)
    }
    options = RunOptions(
        name=name,
        members=members,
        founders=founders,
        genesis=_parse_genesis(genesis, witness or []),
        config_json=arguments.read_model_config(config, run_options["adopt"]),
        regions=tuple(arguments.parse_region(text) for text in region),
        **decided,
    )
    with interrupt_on_signals(), ProgressReporter() as progress:
        charter, warnings = write_charter(out, options, RELEASED, progress.report)

    training = charter.training
    pacing = explain_pacing(charter, options)
    old_rules = _old_rules(charter)
    document = {
        "file": str(out),
        "state_file": str(weights_file),
        "run_id": run_id(charter),
        "warnings": warnings,
        "parameters": charter.model.parameters,
        "state_digest": charter.model.state_digest,
        "waits": training.waits,
        "fragments": training.fragments,
        "pacing": pacing,
        "faults": faults_json(charter),
        "old_rules": old_rules,
    }

    size = format_model_size(charter.model) if charter.model.is_adapter else f"{charter.model.parameters:,} parameters"
    lines = [f"run {run_id(charter)}", f"charter in {out}, initial weights in {weights_file} ({size})", pacing]
    if charter.model.is_adapter:
        lines.append(
            f"an inner step has {training.batch_size:,} x {training.sequence_length:,} tokens (--batch-size, "
            f"--sequence-length), at a rate of {training.inner_lr:g} (--inner-lr)"
        )
    if options.faults is not None:
        lines.append(describe_faults(charter))
    lines += [f"note: {text}" for text in (*quorum_warnings(charter), *_small_region_warnings(charter))]
    if old_rules:
        lines.append(
            f"note: this charter has old rules: {', '.join(old_rules)}. `tapestry found` writes the current ones"
        )
    lines += [f"warning: {text}" for text in warnings]
    lines.append(
        f"next: {charter.founders.threshold} of {len(charter.founders.keys)} founders run "
        f"`tapestry charter sign {shell_word(out)} --identity KEY`"
    )
    print_result(document, "\n".join(lines), as_json=json)


def _full_signature() -> inspect.Signature:
    """Return the signature of `new`, with the options of `RunOptions` in place of `**run_options`."""
    parameters = [
        parameter for parameter in inspect.signature(new).parameters.values() if parameter.name != "run_options"
    ]
    for parameter in inspect.signature(RunOptions).parameters.values():
        if get_origin(parameter.annotation) is Annotated:
            parameters.append(parameter.replace(default=getattr(RELEASED_DEFAULTS, parameter.name)))
    return inspect.Signature(parameters)


# Typer reads a command's options from its signature.
cast(Any, new).__signature__ = _full_signature()


def _parse_member(text: str) -> manifest.Member:
    name, key = arguments.parse_name_value(text, "--member")
    return manifest.Member(name=name, key=arguments.parse_peer(key, "--member"))


def _parse_genesis(peers: list[str], witnesses: list[str]) -> manifest.Genesis:
    voting_peers = [arguments.parse_voting_peer(text, "--genesis") for text in peers]
    member_names = tuple(name for name, _ in voting_peers)
    return manifest.Genesis(
        peers=tuple(peer for _, peer in voting_peers),
        members=member_names if any(member_names) else (),
        witnesses=tuple(arguments.parse_peer(text, "--witness") for text in witnesses),
    )


def _old_rules(charter: manifest.Charter) -> list[str]:
    """Return the charter's rules that `found` no longer writes, and that this command keeps for existing scripts."""
    is_secure = isinstance(charter.aggregation, manifest.SecureSum)
    has_rule = {
        "unverified means": not charter.reduce.verified,
        "secure sums without groups": is_secure and not charter.masks_in_groups,
        "the quorum `available`": charter.quorum.kind == "available",
    }
    return [rule for rule, is_present in has_rule.items() if is_present]


def _small_region_warnings(charter: manifest.Charter) -> list[str]:
    """Return a warning if the members are too few to fill every region, unless they have peers in several."""
    min_members = charter.reduce.min_members
    regions = len(charter.regions)
    aggregation = charter.aggregation
    is_masked_together = isinstance(aggregation, manifest.SecureSum) and aggregation.across_regions
    if is_masked_together or min_members == 1 or regions == 1:
        return []

    members = len(charter.members)
    if charter.admits_volunteers:
        members += 1  # All volunteers together count as one member.
    if members >= min_members * regions:
        return []
    return [
        f"updates leave a region only if {min_members} members have peers in it. If they have not, name all countries "
        "in one --region, or add --aggregation secure_sum --mask-across-regions"
    ]
