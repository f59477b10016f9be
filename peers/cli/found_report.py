"""Describes the run that `tapestry found` has just created: its model, its settings, its people and the next command.

A run either has a lone founder, or its charter is a *draft* that several invited members have yet to sign. People get
an overview of about a dozen lines, or all details with `--verbose`.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from peers.cli.charter.text import describe_volunteer_weight, faults_json, format_model_size
from peers.founding.options import RunOptions
from peers.founding.throughput import is_for_cpus
from peers.terminal.figures import format_size
from swarm.charter.faults import describe_faults
from swarm.charter.manifest import Charter, QualityVotes, SecureSum
from swarm.charter.signing import run_id
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.text.escaping import shell_word
from swarm.text.names import format_names


@dataclass(frozen=True)
class Report:
    """The command's result, or a part of it."""

    fields: dict[str, Any]
    """For `--json`."""
    overview: list[str]
    details: list[str]
    """The lines that `--verbose` prints instead of the overview."""


def report_run(
    folder: Path, charter: Charter, options: RunOptions, warnings: list[str], people: Report, *, is_own_model: bool
) -> Report:
    """Return the whole result of the command.

    Args:
        people: The part that describes who takes part, from one of the two functions below.
        is_own_model: Whether the founder brings a model and a training script, instead of using the built-in trainer.
    """
    from peers.founding import gradients, members, overview, own_model, summary
    from peers.founding.default_model import with_assumed_peers
    from peers.machine.fit import describe_traffic
    from peers.machine.needs import needs_of

    report_settings = own_model.report if is_own_model else summary.report
    planned = members.with_planned_tokens(charter, options)
    settings_fields, settings_lines = report_settings(planned, options)
    all_warnings = [*settings_fields["warnings"], *warnings]
    # In a script or a service, the server would exit at the run's end without `--stay`.
    next_command = f"tapestry bootstrap --stay --charter {shell_word(folder / CHARTER_NAME)}"
    document = {
        "folder": str(folder),
        "charter": str(folder / "charter.toml"),
        **people.fields,
        "faults": faults_json(charter),
        "mode": charter.training.mode,
        "parameters": charter.model.parameters,
        "adapter": msgspec.to_builtins(charter.model.adapter) if charter.model.is_adapter else None,
        "origin": charter.model.origin or None,
        **settings_fields,
        "warnings": all_warnings,
        "next": next_command,
    }

    why_this_model = _explain_default_model(options)
    round_traffic = describe_traffic(needs_of(with_assumed_peers(charter)), options.link_mbit * 1e6)
    headline = f"run {options.name} is in {folder}: {format_model_size(charter.model)}"
    next_step = ["next, on the machine that others will reach:", next_command]
    details = [
        "; ".join((f"{headline}, {round_traffic}", *why_this_model)),
        *settings_lines,
        *(text for _, text in gradients.overview_rows(charter)),
        *(f"warning: {text}" for text in warnings),
        *people.details,
        describe_faults(charter),
        *_describe_frozen_weights(charter, options.adopt),
        *next_step,
    ]

    if is_own_model:
        rows = overview.own_model_rows(planned, options)
        advice = []
    else:
        rows = [("size", reason) for reason in why_this_model] + overview.training_rows(planned, options)
        advice = summary.plan_advice(planned, options)
    advice += _advise_on_frozen_weights(charter, options.adopt)
    overview_lines = [
        headline,
        *overview.format_rows([*rows, *gradients.overview_rows(charter)]),
        *people.overview,
        *(f"warning: {text}" for text in (*all_warnings, *advice)),
        *next_step,
    ]
    return Report(document, overview_lines, details)


def _explain_default_model(options: RunOptions) -> list[str]:
    """Return why the model has its size, unless the founder named it."""
    if options.config_json or options.adopt:
        return []
    if is_for_cpus(options):
        return ["the largest that these CPUs can train in time (--tflops)"]
    return [f"the largest that a GPU of {options.gpu_gb:g} GB holds (--gpu-gb)"]


def report_lone_founder(charter: Charter, key_file: Path) -> Report:
    """Describe the founder's key, how peers are admitted, and what the server needs."""
    from peers.founding import overview, summary
    from peers.machine.needs import needs_of
    from peers.machine.trainer_memory import TrainerSetup

    server = needs_of(charter, TrainerSetup(has_trainer=False))
    fields = {
        "identity": str(key_file),
        "run_id": run_id(charter),
        "public": charter.is_public,
        "server": {"memory_bytes": server.memory_bytes, "disk_bytes": server.disk_bytes},
        "auxiliary_peers": summary.auxiliary_peers_json(charter),
    }

    memory = format_size(server.memory_bytes)
    disk = format_size(server.disk_bytes)
    rows = [
        *_admission_rows(charter),
        ("key", f"{key_file} controls the run: back it up, off the server"),
        ("server", f"{memory} of memory, {disk} of disk, one open port, and no GPU"),
    ]
    details = [
        f"your key is {key_file}: keep a copy of it, and never put it where a peer or a bootstrap node runs",
        *_describe_admission(charter),
        f"the server keeps the model and votes: it needs {memory} of memory, "
        f"{disk} of disk beside the run's files, one open port, and no GPU",
        "it also keeps older checkpoints for rollbacks, by default in up to a third of its free disk",
        *summary.format_small_server(charter),
        summary.format_auxiliary_peers(charter),
    ]
    return Report(fields, overview.format_rows(rows), details)


def _admission_rows(charter: Charter) -> list[tuple[str, str]]:
    """Return the overview's rows on who gets the model and the text, and who votes."""
    if not charter.admits_volunteers:
        join = "tapestry join" if charter.model.config_json else "swarm.join"
        return [("peers", f"you admit each machine: `{join}` shows the line for it there")]

    shared = "the model and the text" if charter.data.corpora else "the model"
    rows = [("public", f"anybody with the invite may train, and gets {shared}")]
    if not charter.is_public:
        return [*rows, ("votes", "anybody may vote: to publish the invite, use --public instead")]
    rows.append(("votes", "only your server, and peers that `tapestry run trust` admits"))
    if not charter.weights.audited:
        rows.append(("risk", "nothing caps the weight of volunteers, since no corpus is shared"))
    return rows


def _describe_admission(charter: Charter) -> list[str]:
    """Return the lines on who may join a lone founder's run, and who votes in it."""
    if charter.is_public:
        return [
            "anybody may train, but only peers that you admit vote and lead: `tapestry run trust` admits a volunteer",
            "with fewer than three admitted peers, two of them dialable, rounds pause while the server is down",
            describe_volunteer_weight(charter),
        ]
    if charter.admits_volunteers:
        return [
            "volunteers can come to vote; three peers that you admit, two of them dialable, keep all votes from "
            "strangers while they are online. If you will publish the invite, use --public instead"
        ]
    join = "tapestry join" if charter.model.config_json else "swarm.join"
    return [f"you admit each machine: `{join}` shows the line for it there"]


def report_draft(charter: Charter, options: RunOptions, countries: dict[str, str]) -> Report:
    """Describe who has to sign the draft, how their updates are protected, and whether they vote on quality."""
    from peers.founding import overview
    from peers.founding.quality_votes import describe_quality_votes
    from peers.privacy.demanded import PLANNED_EXAMPLES

    is_secure = isinstance(charter.aggregation, SecureSum)
    privacy = charter.privacy
    lines = [f"the charter is a draft until its members have signed it: {format_names(countries)}"]
    rows = [("members", f"{format_names(countries)}, who have yet to sign")]
    if is_secure:
        lines.append("updates are masked, so that none can be read alone, and every round needs three members")
        rows.append(("updates", "masked, so that none can be read alone"))
    else:
        lines.append("members of a region can read each other's updates; --secure masks them")
        rows.append(("updates", "members of a region can read each other's; --secure masks them"))
    lines.append(describe_quality_votes(charter, options))
    lines.append("the server has no vote and reads no update. It needs one open port, and so does at least one member")
    rows.append(("votes", describe_faults(charter)))
    rows.append(("server", "needs one open port, and so does at least one member"))

    if not charter.model.config_json:
        join = 'tapestry join INVITATION --data DIR --trainer "python SCRIPT"'
        lines.append(f"members start that loop with `{join}`")
        rows.append(("join", join))
    if privacy.epsilon:
        examples = f"{PLANNED_EXAMPLES:,} to under {1 / privacy.delta:,.0f} examples"
        lines.append(
            f"differential privacy with noise multiplier {privacy.noise_multiplier:g}: epsilon {privacy.epsilon:g} "
            f"lasts the planned rounds for a member with {examples}. A smaller --privacy-delta allows more"
        )
        rows.append(("privacy", f"epsilon {privacy.epsilon:g} lasts the plan with {examples}"))
    fields = {
        "draft": True,
        "members": countries,
        "secure": is_secure,
        "epsilon": privacy.epsilon or None,
        "waits": charter.training.waits,
        "quality_votes": isinstance(charter.quality, QualityVotes),
    }
    return Report(fields, overview.format_rows(rows), lines)


def _advise_on_frozen_weights(charter: Charter, adopt: Path | None) -> list[str]:
    """Return the line of `_describe_frozen_weights` if the founder has to bring those weights to the server."""
    from peers.models.hub import pinned_id

    return [] if pinned_id(charter.model.origin) else _describe_frozen_weights(charter, adopt)


def _describe_frozen_weights(charter: Charter, adopt: Path | None) -> list[str]:
    """Return a line on where the peers of an adapter run get the frozen weights."""
    from peers.models.hub import pinned_id

    if not charter.model.is_adapter:
        return []
    weights = f"the frozen weights, {format_size(charter.model.adapter.frozen_bytes)},"
    if pinned_id(charter.model.origin):
        return [f"peers take {weights} from Hugging Face, or else from a peer or bootstrap node that has them"]
    return [f"peers take {weights} from the server: if it is another machine, copy {adopt} there and give --adopt"]
