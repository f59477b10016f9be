"""Describes the run that `tapestry found` has just created: its model, its settings, its people and the next command.

A run either has a lone founder, or its charter is a *draft* that several invited members have yet to sign.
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
    """The command's result, or a part of it: fields for `--json`, and lines for people."""

    fields: dict[str, Any]
    lines: list[str]


def report_run(
    folder: Path, charter: Charter, options: RunOptions, warnings: list[str], people: Report, *, is_own_model: bool
) -> Report:
    """Return the whole result of the command.

    Args:
        people: The part that describes who takes part, from one of the two functions below.
        is_own_model: Whether the founder brings a model and a training script, instead of using the built-in trainer.
    """
    from peers.founding import members, own_model, summary
    from peers.founding.default_model import with_assumed_peers
    from peers.machine.fit import describe_traffic
    from peers.machine.needs import needs_of

    report_settings = own_model.report if is_own_model else summary.report
    settings_fields, settings_lines = report_settings(members.with_planned_tokens(charter, options), options)
    next_command = f"tapestry bootstrap --stay --charter {shell_word(folder / CHARTER_NAME)}"
    document = {
        "folder": str(folder),
        "charter": str(folder / "charter.toml"),
        **people.fields,
        "faults": faults_json(charter),
        "parameters": charter.model.parameters,
        "adapter": msgspec.to_builtins(charter.model.adapter) if charter.model.is_adapter else None,
        "origin": charter.model.origin or None,
        **settings_fields,
        "warnings": [*settings_fields["warnings"], *warnings],
        "next": next_command,
    }

    if options.config_json or options.adopt:
        why_this_model = ""
    elif is_for_cpus(options):
        why_this_model = "; the largest that these CPUs can train in time (--tflops)"
    else:
        why_this_model = f"; the largest that a GPU of {options.gpu_gb:g} GB holds (--gpu-gb)"
    round_traffic = describe_traffic(needs_of(with_assumed_peers(charter)), options.link_mbit * 1e6)
    lines = [
        f"run {options.name} is in {folder}: {format_model_size(charter.model)}, {round_traffic}{why_this_model}",
        *settings_lines,
        *(f"warning: {text}" for text in warnings),
        *people.lines,
        describe_faults(charter),
        *_describe_frozen_weights(charter, options.adopt),
        "next, on the machine that others will reach:",
        next_command,
    ]
    return Report(document, lines)


def report_lone_founder(charter: Charter, key_file: Path) -> Report:
    """Describe the founder's key, how peers are admitted, and what the server needs."""
    from peers.founding import summary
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

    lines = [
        f"your key is {key_file}: keep a copy of it, and never put it where a peer or a bootstrap node runs",
        *_describe_admission(charter),
        f"the server keeps the model and votes: it needs {format_size(server.memory_bytes)} of memory, "
        f"{format_size(server.disk_bytes)} of disk beside the run's files, one open port, and no GPU",
        "it also keeps older checkpoints for rollbacks, by default in up to a third of its free disk",
        *summary.format_small_server(charter),
        summary.format_auxiliary_peers(charter),
    ]
    return Report(fields, lines)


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
    from peers.founding.quality_votes import describe_quality_votes
    from peers.privacy.demanded import PLANNED_EXAMPLES

    is_secure = isinstance(charter.aggregation, SecureSum)
    privacy = charter.privacy
    lines = [f"the charter is a draft until its members have signed it: {format_names(countries)}"]
    if is_secure:
        lines.append("updates are masked, so that none can be read alone, and every round needs three members")
    else:
        lines.append("members of a region can read each other's updates; --secure masks them")
    lines.append(describe_quality_votes(charter, options))
    lines.append("the server has no vote and reads no update. It needs one open port, and so does at least one member")

    if not charter.model.config_json:
        lines.append('members start that loop with `tapestry join INVITATION --data DIR --trainer "python SCRIPT"`')
    if privacy.epsilon:
        lines.append(
            f"differential privacy with noise multiplier {privacy.noise_multiplier:g}: epsilon {privacy.epsilon:g} "
            f"lasts the planned rounds for a member with at least {PLANNED_EXAMPLES:,} examples"
        )
    fields = {
        "draft": True,
        "members": countries,
        "secure": is_secure,
        "epsilon": privacy.epsilon or None,
        "waits": charter.training.waits,
        "quality_votes": isinstance(charter.quality, QualityVotes),
    }
    return Report(fields, lines)


def _describe_frozen_weights(charter: Charter, adopt: Path | None) -> list[str]:
    """Return a line on where the peers of an adapter run get the frozen weights."""
    from peers.models.hub import pinned_id

    if not charter.model.is_adapter:
        return []
    weights = f"the frozen weights, {format_size(charter.model.adapter.frozen_bytes)},"
    if pinned_id(charter.model.origin):
        return [f"peers take {weights} from Hugging Face, or else from a peer or bootstrap node that has them"]
    return [f"peers take {weights} from the server: if it is another machine, copy {adopt} there and give --adopt"]
