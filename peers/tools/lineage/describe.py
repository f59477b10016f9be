"""Describes a statement: phrases that every export uses, and its graph as text and as DOT for Graphviz."""

import json
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from peers.provenance.statement import DataSource, Lineage, Measure, Parent, Span, Stage, Statement
from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId
from swarm.runtime.install_commands import install_extra
from swarm.text.escaping import printable

NOT_KNOWN = "not known"
_SHOWN_DIGITS = 16
_MODEL = "the model"


def model_name(lineage: Lineage) -> str:
    base = lineage.base
    if lineage.kind == "shared-base":
        return f"Shared Base of round {base.round}, run {base.run_name}"
    return f"Sovereign Build on the Shared Base of round {base.round}, run {base.run_name}"


def model_version(lineage: Lineage) -> str:
    return f"round {lineage.base.round}"


def describe_origin(lineage: Lineage) -> list[str]:
    """A phrase for the model that the run adopted, with its licence; none if the statement names no such model."""
    base = lineage.base
    named = f"model {base.origin or NOT_KNOWN}, licence {base.licence or NOT_KNOWN}"
    if base.frozen:
        return [printable(f"frozen {named}, digest {base.frozen}, relation {lineage.frozen_relation}")]
    return [printable(f"adopted {named}")] if base.origin else []


def made_at(lineage: Lineage) -> datetime:
    """The time of the signature, to the second."""
    return datetime.fromtimestamp(int(lineage.made_at), UTC)


def fingerprint(statement: Statement) -> str:
    """One digest that names the model: the state's for a Shared Base, the first weights file's SHA-256 for a build."""
    if statement.predicate.kind == "shared-base":
        return statement.predicate.base.state
    weights = [subject for subject in statement.subject if subject.name.endswith(".safetensors")]
    return (weights or statement.subject)[0].digest["sha256"]


def describe_training(lineage: Lineage) -> str:
    """The model's training, in a few sentences."""
    members = sorted({participant.member for span in lineage.rounds for participant in span.roster})
    rejected = sum(span.rejected for span in lineage.rounds)
    text = (
        f"Trained by {len(members)} member{'s' * (len(members) != 1)} ({', '.join(members) or 'none'}) in "
        f"{lineage.base.round} round{'s' * (lineage.base.round != 1)} of run "
        f"{lineage.base.run_id}, {rejected} of them rejected; updates were averaged peer to peer, data stayed with "
        "the members."
    )
    text += "".join(f" The run began with the {each}." for each in describe_origin(lineage))
    for stage in lineage.stages:
        text += f" Then {stage.name} ({stage.method}) by one member alone, on data of its own."
    if lineage.privacy is not None:
        spent = lineage.privacy
        text += (
            f" The signer's records: epsilon {spent.epsilon:.6g} at delta {spent.delta:g} after {spent.steps} steps "
            f"({spent.accountant})."
        )
    return text


def source_name(source: DataSource) -> str:
    return f"data set {source.artifact_id[:16]}"


def missing_package(package: str) -> UsageError:
    """The error for a library that is not installed."""
    return UsageError(f"this needs {package}: {install_extra('provenance')}")


def spdx_expression(text: str) -> str | None:
    """The expression in its canonical spelling, such as "CC0-1.0" for "cc0-1.0"; None if the text is no expression."""
    from packaging.licenses import InvalidLicenseExpression, canonicalize_license_expression  # an optional package

    try:
        return str(canonicalize_license_expression(text))
    except InvalidLicenseExpression:
        return None


def as_text(statement: Statement, signer: PeerId) -> str:
    """The graph as text: first the shared part, then the stages of a build, and the model last."""
    lineage = statement.predicate
    lines = describe_origin(lineage)
    lines += [_parent(parent) for parent in lineage.parents] if lineage.kind == "shared-base" else []
    if lineage.rounds:
        lines.append(f"  | {lineage.base.round} rounds of run {lineage.base.run_name} ({lineage.base.run_id})")
        for span in lineage.rounds:
            participants = ", ".join(
                f"{participant.member} ({participant.region}) x{participant.weight}, in {participant.rounds}"
                for participant in span.roster
            )
            rejected = f"; {span.rejected} rejected" if span.rejected else ""
            lines.append(f"  |   {_rounds(span)}: {participants}{rejected}")
    if lineage.rounds or lineage.kind == "build":
        lines.append(f"Shared Base of round {lineage.base.round} ({lineage.base.state[:_SHOWN_DIGITS]}...)")
    lines += [f"  | {parent.relation}: {_parent(parent)}" for parent in _own_parents(lineage)]
    sources = {source.artifact_id: source for source in lineage.data}
    for node, stage in _stages(lineage):
        lines.append(f"  | {stage.name}, {stage.method}: {_measures(stage.evaluation)}")
        lines += [f"  |   {_source(sources[each])}" for each in stage.data]
        lines.append(f"{node} ({stage.result[:_SHOWN_DIGITS]}...)")
    if not lineage.stages:
        lines += [f"  data of the signer: {_source(source)}" for source in lineage.data]
        lines += [f"  evaluation: {_measures(lineage.evaluation)}"] if lineage.evaluation else []
    if lineage.privacy is not None:
        spent = lineage.privacy
        lines.append(f"  privacy spent: epsilon {spent.epsilon:.4g}, delta {spent.delta:g}, {spent.steps} steps")
    lines.append(f"{len(statement.subject)} files, signed by {signer}")
    return "\n".join(lines)


def as_dot(statement: Statement) -> str:
    """The graph in the DOT language."""
    lines = ["digraph lineage {"]
    for edge in _edges(statement.predicate):
        start, end, *label = map(json.dumps, edge)
        lines.append(f"  {start} -> {end} [label={label[0]}];" if label else f"  {start} -> {end};")
    return "\n".join([*lines, "}"])


def _edges(lineage: Lineage) -> Iterator[tuple[str, str] | tuple[str, str, str]]:
    base = f"Shared Base of round {lineage.base.round}"
    stages = _stages(lineage)
    for origin in describe_origin(lineage):
        yield origin, base
    if lineage.kind == "shared-base":
        for parent in lineage.parents:
            yield parent.name, base, parent.relation
    for span in lineage.rounds:
        for participant in span.roster:
            yield f"{participant.member} ({participant.region})", base, _rounds(span)
    # Earlier bases of a build lead to its first stage, never to the Shared Base.
    first = stages[0][0] if stages else _MODEL
    for parent in _own_parents(lineage):
        yield parent.name, first, parent.relation
    by_result: dict[str, str] = {}
    for node, stage in stages:
        yield by_result.get(stage.parent, base), node, stage.method
        for each in stage.data:
            yield f"data {each[:8]}", node
        by_result[stage.result] = node


def _stages(lineage: Lineage) -> list[tuple[str, Stage]]:
    """A build's stages, each with a unique name."""
    return [(f"{n}-{stage.name}", stage) for n, stage in enumerate(lineage.stages, 1)]


def _own_parents(lineage: Lineage) -> Sequence[Parent]:
    """Parents of a build without the Shared Base that it stands on."""
    return lineage.parents[1:] if lineage.kind == "build" else ()


def _parent(parent: Parent) -> str:
    digest = f"{parent.digest[min(parent.digest)][:_SHOWN_DIGITS]}..." if parent.digest else "no digest"
    return f"{parent.name} ({digest})"


def _rounds(span: Span) -> str:
    return f"round {span.first}" if span.first == span.last else f"rounds {span.first}-{span.last}"


def _source(source: DataSource) -> str:
    uses = ", ".join(source.use_constraints)
    rights = f", {', '.join(source.rights)}" if source.rights else ""
    return f"{source.artifact_id[:_SHOWN_DIGITS]}... {source.visibility} ({uses}{rights})"


def _measures(measures: Sequence[Measure]) -> str:
    return (
        ", ".join(f"{each.name} {each.value:.4g}{each.unit and ' ' + each.unit}" for each in measures) or "no figures"
    )
