"""Puts a lineage statement into words, for `tapestry lineage show` and for the exports to other formats.

The first half has the phrases that all exports share. The second half draws the model's ancestry as text, or as a graph
for Graphviz.
"""

import json
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime

from peers.provenance.statement import DataSource, Lineage, Measure, Parent, Span, Stage, Statement
from peers.tools.lineage.notices import describe_withdrawn, withdrawal_lines
from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId
from swarm.runtime.install_commands import install_extra
from swarm.text.escaping import printable

NOT_KNOWN = "not known"
_SHOWN_DIGITS = 16
_MODEL_NODE = "the model"


def model_name(lineage: Lineage) -> str:
    """Return a title for the model, with its round and run."""
    base = lineage.base
    if lineage.kind == "shared-base":
        return f"Shared Base of round {base.round}, run {base.run_name}"
    return f"Sovereign Build on the Shared Base of round {base.round}, run {base.run_name}"


def model_version(lineage: Lineage) -> str:
    """Return the model's version, which is the round of its Shared Base."""
    return f"round {lineage.base.round}"


def describe_origin(lineage: Lineage) -> list[str]:
    """Return a phrase for the pretrained model that the run adopted, and one for the run that it continues, if any."""
    base = lineage.base
    phrases: list[str] = []
    model = f"model {base.origin or NOT_KNOWN}, licence {base.licence or NOT_KNOWN}"
    if base.frozen:
        phrases.append(f"frozen {model}, digest {base.frozen}, relation {lineage.frozen_relation}")
    elif base.origin:
        phrases.append(f"adopted {model}")

    earlier = base.predecessor
    if earlier.run_id:
        record = earlier.record or "none"
        phrases.append(f"Shared Base of round {earlier.round} of the earlier run {earlier.run_id}, record {record}")
    return [printable(phrase) for phrase in phrases]


def made_at(lineage: Lineage) -> datetime:
    """Return the time of the signature, in whole seconds."""
    return datetime.fromtimestamp(int(lineage.made_at), UTC)


def fingerprint(statement: Statement) -> str:
    """Return one digest that identifies the model: a Shared Base's state digest, or that of a build's first weights."""
    if statement.predicate.kind == "shared-base":
        return statement.predicate.base.state
    for subject in statement.subject:
        if subject.name.endswith(".safetensors"):
            return subject.digest["sha256"]
    return statement.subject[0].digest["sha256"]


def describe_training(lineage: Lineage) -> str:
    """Describe the model's training in a few sentences."""
    members = sorted({participant.member for span in lineage.rounds for participant in span.roster})
    rejected = sum(span.rejected for span in lineage.rounds)
    sentences = [
        f"Trained by {_count(len(members), 'member')} ({', '.join(members) or 'none'}) in "
        f"{_count(lineage.base.round, 'round')} of run {lineage.base.run_id}, {rejected} of them rejected; "
        "updates were averaged peer to peer, data stayed with the members."
    ]
    for origin in describe_origin(lineage):
        sentences.append(f"The run began with the {origin}.")
    for stage in lineage.stages:
        sentences.append(f"Then {stage.name} ({stage.method}) by one member alone, on data of its own.")
    sentences += [f"Withdrawn data: {describe_withdrawn(entry)}" for entry in lineage.withdrawals]
    spent = lineage.privacy
    if spent is not None:
        sentences.append(
            f"The signer's examples: epsilon {spent.epsilon:.6g} at delta {spent.delta:g} after {spent.steps} steps "
            f"({spent.accountant})."
        )
    return " ".join(sentences)


def _count(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number} {noun}s"


def source_name(source: DataSource) -> str:
    """Return a name for a data set, which a statement identifies only by its salted commitment."""
    return f"data set {source.artifact_id[:_SHOWN_DIGITS]}"


def missing_package(package: str) -> UsageError:
    """Return the error for an optional library that is not installed."""
    return UsageError(f"this needs {package}: {install_extra('provenance')}")


def spdx_expression(text: str) -> str | None:
    """Return a licence in its canonical SPDX spelling, such as "CC0-1.0" for "cc0-1.0", or None if it has none."""
    from packaging.licenses import InvalidLicenseExpression, canonicalize_license_expression  # an optional package

    try:
        return str(canonicalize_license_expression(text))
    except InvalidLicenseExpression:
        return None


def as_text(statement: Statement, signer: PeerId) -> str:
    """Draw the model's ancestry as text: first the shared training, then the stages of a build, and the model last."""
    lineage = statement.predicate
    lines = [*describe_origin(lineage), *_shared_training_lines(lineage)]
    lines += [f"  | {parent.relation}: {_format_parent(parent)}" for parent in _rebase_parents(lineage)]

    sources = {source.artifact_id: source for source in lineage.data}
    for name, stage in _named_stages(lineage):
        lines.append(f"  | {stage.name}, {stage.method}: {_format_measures(stage.evaluation)}")
        lines += [f"  |   {_format_source(sources[source_id])}" for source_id in stage.data]
        lines.append(f"{name} ({_shorten(stage.result)})")
    if not lineage.stages:
        lines += [f"  data of the signer: {_format_source(source)}" for source in lineage.data]
        if lineage.evaluation:
            lines.append(f"  evaluation: {_format_measures(lineage.evaluation)}")

    spent = lineage.privacy
    if spent is not None:
        lines.append(f"  privacy spent: epsilon {spent.epsilon:.4g}, delta {spent.delta:g}, {spent.steps} steps")
    lines += withdrawal_lines(lineage.withdrawals)
    lines.append(f"{len(statement.subject)} files, signed by {signer}")
    return "\n".join(lines)


def _shared_training_lines(lineage: Lineage) -> Iterator[str]:
    base = lineage.base
    if lineage.kind == "shared-base":
        yield from map(_format_parent, lineage.parents)
    if lineage.rounds:
        yield f"  | {base.round} rounds of run {base.run_name} ({base.run_id})"
    for span in lineage.rounds:
        participants = ", ".join(
            f"{participant.member} ({participant.region}) x{participant.weight}, in {participant.rounds}"
            for participant in span.roster
        )
        rejected = f"; {span.rejected} rejected" if span.rejected else ""
        yield f"  |   {_format_rounds(span)}: {participants}{rejected}"
    if lineage.rounds or lineage.kind == "build":
        yield f"Shared Base of round {base.round} ({_shorten(base.state)})"


def as_dot(statement: Statement) -> str:
    """Draw the model's ancestry in Graphviz's DOT language."""
    lines = ["digraph lineage {"]
    for start, end, label in _edges(statement.predicate):
        attributes = "" if label is None else f" [label={json.dumps(label)}]"
        lines.append(f"  {json.dumps(start)} -> {json.dumps(end)}{attributes};")
    lines.append("}")
    return "\n".join(lines)


def _edges(lineage: Lineage) -> Iterator[tuple[str, str, str | None]]:
    """Yield the start, the end and the label of every edge in the graph."""
    base_node = f"Shared Base of round {lineage.base.round}"
    for origin in describe_origin(lineage):
        yield origin, base_node, None
    if lineage.kind == "shared-base":
        for parent in lineage.parents:
            yield parent.name, base_node, parent.relation
    for span in lineage.rounds:
        for participant in span.roster:
            yield f"{participant.member} ({participant.region})", base_node, _format_rounds(span)

    # The earlier bases of a build lead to its first stage, never to the Shared Base.
    stages = _named_stages(lineage)
    first_stage_node = stages[0][0] if stages else _MODEL_NODE
    for parent in _rebase_parents(lineage):
        yield parent.name, first_stage_node, parent.relation

    node_by_digest: dict[str, str] = {}
    for node, stage in stages:
        yield node_by_digest.get(stage.parent, base_node), node, stage.method
        for source_id in stage.data:
            yield f"data {source_id[:8]}", node, None
        node_by_digest[stage.result] = node


def _named_stages(lineage: Lineage) -> list[tuple[str, Stage]]:
    """Return a build's stages, each with a unique name."""
    return [(f"{number}-{stage.name}", stage) for number, stage in enumerate(lineage.stages, 1)]


def _rebase_parents(lineage: Lineage) -> Sequence[Parent]:
    """Return the parents of a build other than its present Shared Base, which comes first."""
    return lineage.parents[1:] if lineage.kind == "build" else ()


def _shorten(digest: str) -> str:
    return f"{digest[:_SHOWN_DIGITS]}..."


def _format_parent(parent: Parent) -> str:
    if not parent.digest:
        return f"{parent.name} (no digest)"
    first_kind = min(parent.digest)
    return f"{parent.name} ({_shorten(parent.digest[first_kind])})"


def _format_rounds(span: Span) -> str:
    return f"round {span.first}" if span.first == span.last else f"rounds {span.first}-{span.last}"


def _format_source(source: DataSource) -> str:
    uses = ", ".join(source.use_constraints)
    rights = f", {', '.join(source.rights)}" if source.rights else ""
    return f"{_shorten(source.artifact_id)} {source.visibility} ({uses}{rights})"


def _format_measures(measures: Sequence[Measure]) -> str:
    figures: list[str] = []
    for measure in measures:
        unit = f" {measure.unit}" if measure.unit else ""
        figures.append(f"{measure.name} {measure.value:.4g}{unit}")
    return ", ".join(figures) or "no figures"
