"""`tapestry lineage`: signs a statement of where a model comes from, verifies it, and exports it to other formats."""

from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli import arguments
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_message, print_result
from peers.machine.scratch import temporary_folder
from swarm.clock import unix_s
from swarm.errors import LineageError, UsageError
from swarm.identity.key import Identity
from swarm.storage.disk import replace_file

if TYPE_CHECKING:
    from peers.tools.lineage.unsigned import ExportVerdict
    from peers.tools.lineage.verify import Verdict

app = typer.Typer(description="Where a model comes from: sign it, check it down to the charter, show it to others.")

Model = Annotated[
    Path, typer.Argument(description="A model folder, a build, a state folder, or a statement.dsse.json.")
]
State = Annotated[
    Path | None, typer.Option(description="State folder whose records, means and checkpoints it is checked against.")
]


@app.command("sign")
def sign(
    build: Annotated[
        Path | None, typer.Argument(description="Folder of a Sovereign Build or an export; or give --state.")
    ] = None,
    state: Annotated[
        Path | None,
        typer.Option(description="State folder of a peer: its Shared Base is signed, or BUILD with the records there."),
    ] = None,
    identity: Annotated[
        Path | None, typer.Option(description="The peer's key file; the state folder's own if left out.")
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(description="Labelled folder: the Shared Base is scored on what it has for evaluation alone."),
    ] = None,
    policy: Annotated[
        Path | None, typer.Option(description="Policy of --data; its own policy.toml if left out.")
    ] = None,
    tier: arguments.TierOption = "public",
    records: Annotated[
        bool,
        typer.Option(
            "--records/--no-records",
            description="If data was withdrawn, put the run's records beside the model, so that "
            "strangers can verify that.",
        ),
    ] = True,
    json: JsonFlag = False,
) -> None:
    """Sign where a model comes from, beside its files: parents, rounds, data labels, privacy, evaluation, code.

    Names and digests of data sets never appear: a data set is known by a salted commitment.
    """
    from peers.models.card import read_card_position
    from peers.tools.build.lineage import sign_build
    from peers.tools.lineage.measures import find_held_out_files, score_held_out
    from peers.tools.lineage.notices import records_notice, withdrawal_fields, withdrawal_lines
    from peers.tools.lineage.sign import sign_export, sign_state

    audience = arguments.parse_tier(tier)
    if state is not None:
        arguments.require_existing(state, "--state")
    export_origin = None
    if build is not None:
        arguments.require_existing(build, "BUILD")
        export_origin = read_card_position(build)  # None unless the folder comes from `tapestry export`
    if export_origin is not None and state is None:
        raise UsageError(f"give --state, the state folder whose records prove the export {build}")
    if data is not None:
        arguments.require_existing(data, "--data")
        if build is not None and export_origin is None:
            raise UsageError("--data is for the Shared Base: a build has been scored after every stage")
    key = Identity.load(arguments.signing_key_path(state, identity))

    accounting = None
    measure = None
    if data is not None:
        files, accounting = find_held_out_files(data, policy)
        if state is not None:
            measure = partial(score_held_out, state=state, files=files, remarks=accounting.remarks)

    # The argument BUILD is either an exported Shared Base or a member's fine-tuned model. Without it, the newest Shared
    # Base of the state folder is signed.
    if build is not None and export_origin is not None and state is not None:
        signed = sign_export(
            build, export_origin, state, key, tier=audience, at=unix_s(), measure=measure, with_records=records
        )
    elif build is not None:
        signed = sign_build(build, key, tier=audience, at=unix_s(), state=state, with_records=records)
    elif state is not None:
        signed = sign_state(state, key, tier=audience, at=unix_s(), measure=measure, with_records=records)
    else:
        raise UsageError("give the folder of a build, or --state with a peer's state folder")

    base = signed.statement.predicate.base
    withdrawals = signed.statement.predicate.withdrawals
    document: dict[str, object] = {
        "file": str(signed.file),
        "kind": signed.statement.predicate.kind,
        "run_id": base.run_id,
        "round": base.round,
        "state_digest": base.state,
        "signer": key.peer_id,
        "files": {subject.name: subject.digest for subject in signed.statement.subject},
        **withdrawal_fields(withdrawals),
    }
    if accounting is not None:
        accounting.print_notes()
        document |= accounting.json_fields
    lines = [
        f"signed: {signed.file}, round {base.round} of run {base.run_id}",
        *withdrawal_lines(withdrawals),
        *records_notice(signed.file.parent),
    ]
    print_result(document, "\n".join(lines), as_json=json)


@app.command("verify")
def verify(
    model: Model,
    state: State = None,
    invite: Annotated[
        str | None, typer.Option(description="The run's invite: its peers' records are fetched, in place of --state.")
    ] = None,
    identity: Annotated[
        Path | None, typer.Option(metavar="KEY", description="A member's key file, for --invite to a members' run.")
    ] = None,
    run_id: Annotated[str | None, typer.Option(description="Refuse a model of any other run.")] = None,
    initial_weights: Annotated[
        Path | None,
        typer.Option(
            "--initial-weights",
            description="The charter's CHARTER.state0.safetensors, to replay means from the beginning.",
        ),
    ] = None,
    json: JsonFlag = False,
) -> None:
    """Check a model's statement; with --state walk the signed records back to the charter and replay the means held.

    Reports how much it could check. Exit 1 with the cause if any check fails, or if withdrawn data affects the model.
    An export can also be checked without a statement.
    """
    from peers.models.card import read_card_position
    from peers.provenance.subjects import STATEMENT_NAME
    from peers.provenance.withdrawn import is_affected
    from peers.tools.lineage.notices import unstated_notice, withdrawal_fields
    from peers.tools.lineage.unsigned import verify_export
    from peers.tools.lineage.unstated import first_unstated_round
    from peers.tools.lineage.verify import verify as verify_statement

    if state is not None and invite is not None:
        raise UsageError("--state and --invite both name the run's records: give one of them")
    arguments.require_existing(model, "MODEL")
    if state is not None:
        arguments.require_existing(state, "--state")
    if initial_weights is not None:
        arguments.require_existing(initial_weights, "--initial-weights")

    card_position = None if (model / STATEMENT_NAME).exists() else read_card_position(model)
    with _records_folder(state, invite, identity) as records:
        if card_position is None:
            verdict = verify_statement(model, records, run_id, initial_weights)
            document = _statement_fields(verdict)
            model_round = verdict.statement.predicate.base.round
        else:
            verdict = verify_export(model, card_position, records, run_id, initial_weights)
            document = _export_fields(verdict)
            model_round = card_position.round

    lines = [verdict.text]
    warnings: list[str] = []
    unstated_round = 0
    if state is not None and model_round:
        unstated_round = first_unstated_round(state, verdict.withdrawals, until=model_round)
        warnings = [] if unstated_round else unstated_notice(state, verdict.withdrawals)
    if unstated_round:
        cause = f"round {unstated_round} counted data that the peer in {state} has withdrawn"
        lines.insert(0, f"affected by withdrawn data: {cause}. The run's records do not state this, and give:")
    lines += [f"warning: {warning}" for warning in warnings]

    affected = is_affected(verdict.withdrawals) or unstated_round > 0
    document = {"valid": True, **document, **withdrawal_fields(verdict.withdrawals)}
    document |= {"affected": affected, "first_unstated_round": unstated_round, "warnings": warnings}
    print_result(document, "\n".join(lines), as_json=json)
    if affected:
        raise LineageError(f"{model} is affected by withdrawn data: make it again from a retrained Shared Base")


@contextmanager
def _records_folder(state: Path | None, invite: str | None, identity: Path | None) -> Generator[Path | None]:
    """Provide the folder with the run's records: the given one, or a temporary one with those of the run's peers."""
    if invite is None:
        yield state
        return
    from peers.tools.export.source import BaseFetcher
    from swarm.node.discovery.resolver import resolve

    resolved = resolve(invite, print_message)
    with temporary_folder("tapestry-records-") as scratch:
        with interrupt_on_signals(), ProgressReporter() as progress:
            fetcher = BaseFetcher(scratch=Path(scratch), identity=identity, report=progress.report, warn=print_message)
            folder = fetcher.get_records(resolved)
        try:
            yield folder
        except LineageError as error:
            # The folder's name would mean nothing to the user.
            raise LineageError(str(error).replace(str(folder), "the invite's run")) from None


def _statement_fields(verdict: "Verdict") -> dict[str, object]:
    lineage = verdict.statement.predicate
    return {
        "kind": lineage.kind,
        "run_id": lineage.base.run_id,
        "round": lineage.base.round,
        "state_digest": lineage.base.state,
        "origin": lineage.base.origin,
        "licence": lineage.base.licence,
        "frozen_digest": lineage.base.frozen,
        "frozen_relation": lineage.frozen_relation,
        "signer": verdict.signer,
        "signer_is": verdict.signer_is,
        "coverage": verdict.coverage,
    }


def _export_fields(verdict: "ExportVerdict") -> dict[str, object]:
    model = verdict.run.charter.model
    return {
        "kind": "shared-base",
        "run_id": verdict.run.id,
        "round": verdict.position.round,
        "state_digest": verdict.position.state_digest,
        "origin": model.origin,
        "licence": model.licence,
        "frozen_digest": model.adapter.frozen_digest,
        "signer": None,
        "coverage": verdict.coverage,
    }


@app.command("show")
def show_graph(
    model: Model,
    dot: Annotated[bool, typer.Option("--dot", description="Print the graph for Graphviz instead.")] = False,
    json: JsonFlag = False,
) -> None:
    """Print what a model was made from, as its signed statement says; `verify` checks it further."""
    from peers.provenance.dsse import read_statement
    from peers.tools.lineage.describe import as_dot, as_text
    from peers.tools.lineage.verify import find_statement

    file, _ = find_statement(model)
    signer, statement = read_statement(file)
    text = as_dot(statement) if dot else as_text(statement, signer)
    print_result({"signer": signer, "statement": statement}, text, as_json=json)


@app.command("export")
def export(
    model: Model,
    out: Annotated[Path, typer.Option(description="Where to write the document; must not exist yet.")],
    form: Annotated[str, typer.Option("--format", description="spdx, cyclonedx or eu-summary.")],
    json: JsonFlag = False,
) -> None:
    """Write a verified statement as SPDX 3, as a CycloneDX ML-BOM, or as the EU summary of training content.

    The EU summary is Markdown, and JSON where --out ends in .json. Unrecorded facts are written as not known.
    """
    from peers.tools.lineage import cyclonedx, eu_summary, spdx
    from peers.tools.lineage.verify import verify as verify_statement

    render_summary = eu_summary.json_document if out.suffix == ".json" else eu_summary.markdown
    renderers = {"spdx": spdx.document, "cyclonedx": cyclonedx.document, "eu-summary": render_summary}
    render = renderers[arguments.parse_choice(form, list(renderers), "--format")]
    arguments.require_new_file(out)

    verdict = verify_statement(model, None, None)
    data = render(verdict.statement, verdict.signer)
    replace_file(out, [data])
    document = {"file": str(out), "format": form, "bytes": len(data), "validated": form != "eu-summary"}
    print_result(document, f"{form} written to {out} ({len(data)} bytes)", as_json=json)
