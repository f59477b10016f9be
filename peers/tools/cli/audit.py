"""`tapestry audit`: verifies, compares and exports the ledgers in which peers log everything that they send.

A ledger's *head* is a signed hash of its entries so far. Other peers keep such heads as its *notaries*, so that a
rewritten ledger is noticed. A *tier* is the audience of an export, and decides how much of each entry it sees.

The group also has `evidence`, which verifies proofs of other peers' faults, `withdraw` and `acknowledge` for withdrawn
data, and `canaries` and `extraction`, which test whether a model has memorised random secrets that were planted in its
training text.
"""

from pathlib import Path
from typing import Annotated

import msgspec
import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, print_result
from peers.privacy import extraction as canary_test
from peers.privacy.extraction import REFERENCES, THRESHOLD_BITS
from peers.tools.cli.acknowledge import acknowledge
from peers.tools.cli.audit_evidence import evidence
from peers.tools.cli.withdraw import withdraw
from swarm.clock import unix_s
from swarm.errors import ModelError, StateError, UsageError
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.sessions import write_artefacts

app = typer.Typer(description="Check a ledger or evidence without trusting the machine that wrote it.")

Peer = Annotated[
    str | None,
    typer.Option("--peer", description="Whose ledger it is; as its heads or its folder's name say, if left out."),
]


def canaries(
    out: Annotated[
        Path, typer.Option(description="Where to write the canary file; must not exist yet. Keep it at home.")
    ],
    count: Annotated[int, typer.Option(description="How many secrets to make.")] = 8,
    json: JsonFlag = False,
) -> None:
    """Make secrets to plant in training text: put each printed line into the text once, and keep the file."""
    arguments.require_new_file(out)
    secrets = canary_test.new_canaries(count)
    canary_test.write_canaries(out, secrets)
    lines = [canary.text for canary in secrets]
    print_result({"file": str(out), "canaries": lines}, "\n".join(lines), as_json=json)


def extraction(
    checkpoint: Annotated[
        Path, typer.Argument(description="A folder that `transformers` loads, such as STATE/shared-base.")
    ],
    canaries: Annotated[Path, typer.Option(description="The canary file whose lines were planted.")],
    references: Annotated[
        int, typer.Option(ge=1, description="Alternatives that each canary is ranked among.")
    ] = REFERENCES,
    threshold_bits: Annotated[
        float, typer.Option(description="The exposure at which a canary counts as extractable.")
    ] = THRESHOLD_BITS,
    json: JsonFlag = False,
) -> None:
    """Rank each planted secret among others of its form by the model's likelihood.

    Exit 1 when one reaches the threshold. A folder without a tokenizer holds a model whose tokens are bytes.
    """
    from peers.models.files import ADAPTER_CONFIG_NAME

    planted = canary_test.read_canaries(arguments.require_existing(canaries, "--canaries"))
    arguments.require_existing(checkpoint, "CHECKPOINT")
    model_with_adapter = None
    if (checkpoint / ADAPTER_CONFIG_NAME).is_file():
        from peers.tools.export.loading import open_folder

        model_with_adapter = open_folder(str(checkpoint)).model

    score = canary_test.score_of(checkpoint, model_with_adapter)
    exposures = canary_test.measure(score, planted, references)
    verdict = canary_test.judge(exposures, references, threshold_bits)
    if json or verdict.passed:
        print_result(msgspec.to_builtins(verdict), f"canary extraction: {verdict.text}", as_json=json)
    if not verdict.passed:
        raise ModelError(f"canary extraction: {verdict.text}")


@app.command("verify")
def verify(
    ledger: Annotated[Path, typer.Argument(description="A ledger.jsonl, a state folder with one, or an export.")],
    notary: Annotated[
        list[Path] | None,
        typer.Option(
            description="Heads that other peers hold: a file, or a folder such as their state folder. Repeat."
        ),
    ] = None,
    peer: Peer = None,
    html: Annotated[
        Path | None,
        typer.Option(metavar="FILE", description="Also write the report as one printable page; must not exist yet."),
    ] = None,
    json: JsonFlag = False,
) -> None:
    """Report who has received what from a machine, and whether any text has left. Check the ledger that says so.

    Finds edits, gaps and reordering; with --notary also rewrites and forks, against heads that others hold.

    Exit 1 with the cause, and its codes in brackets, if any check fails.
    """
    from peers.tools.audit.markup import render_page
    from peers.tools.audit.report import ReportBuilder
    from peers.tools.audit.text import format_report
    from swarm.corpora.old_entries import OldEntries
    from swarm.sovereignty.auditing.audit import Audit, audit
    from swarm.sovereignty.auditing.export import check_export, is_export
    from swarm.storage.disk import replace_file

    path = _find_ledger(ledger)
    notaries = [arguments.require_existing(location, "--notary") for location in notary or ()]
    owner = None if peer is None else arguments.parse_peer(peer, "--peer")
    if html is not None:
        arguments.require_new_file(html)

    if is_export(path):
        if notaries:
            raise UsageError("an export is checked against the signed head in it: --notary is for ledgers")
        builder = ReportBuilder(state=None)
        result = check_export(path, owner, builder.add)
    else:
        recognise = OldEntries(path.parent).kind_of
        builder = ReportBuilder(path.parent, recognise)
        result = audit(path, notaries, owner, recognise=recognise, on_entry=builder.add)

    report = None if result.faults else builder.build(result.peer)
    text = "" if report is None else f"{result.text}\n\n{format_report(report)}"
    if html is not None:
        replace_file(html, [render_page(result, report, unix_s())])
        text += f"\nThe report is written to {html}"
    if json or report is not None:
        document = msgspec.to_builtins(result) | {"report": report, "html": None if html is None else str(html)}
        print_result(document, text, as_json=json)
    if result.faults:
        codes = f" [{', '.join(result.codes)}]" if isinstance(result, Audit) else ""
        raise StateError(f"{result.summary}: {'; '.join(result.faults)}{codes}")


@app.command("reconcile")
def reconcile(
    a: Annotated[Path, typer.Argument(description="One peer's state folder, or its ledger.jsonl.")],
    b: Annotated[Path, typer.Argument(description="The other peer's.")],
    json: JsonFlag = False,
) -> None:
    """Compare what two peers' ledgers say they sent each other with what the other one countersigned.

    Frames that were sent and never countersigned are only listed, because a connection may break. Exit 1 when a peer
    has countersigned what the other one's ledger does not have.
    """
    from swarm.sovereignty.auditing.reconcile import reconcile as compare

    result = compare(_find_ledger(a), _find_ledger(b))
    if json or not result.faults:
        print_result(msgspec.to_builtins(result), result.text, as_json=json)
    if result.faults:
        raise StateError("; ".join(result.faults))


@app.command("export")
def export(
    ledger: Annotated[Path, typer.Argument(description="A ledger.jsonl, or a state folder with one.")],
    out: Annotated[Path, typer.Option(description="Where to write the export; must not exist yet.")],
    tier: Annotated[str, typer.Option(description="What to reveal: public, consortium or private.")] = "public",
    kind: Annotated[
        list[str] | None, typer.Option(description="Only entries of this kind, such as update. Repeat for more.")
    ] = None,
    artefacts: Annotated[
        Path | None,
        typer.Option(
            description="Also write the log of what this peer trained on to this file, which must not exist yet."
        ),
    ] = None,
    json: JsonFlag = False,
) -> None:
    """Write what one visibility tier may see of a ledger; `tapestry audit verify` checks it against the signed head."""
    from swarm.sovereignty.auditing.export import write_export

    path = _find_ledger(ledger)
    arguments.require_new_file(out)
    audience = Tier(arguments.parse_choice(tier, [choice.value for choice in Tier], "--tier"))
    kind_names = [choice.value for choice in Kind]
    kinds = frozenset(Kind(arguments.parse_choice(name, kind_names, "--kind")) for name in kind or ())
    if artefacts is not None:
        arguments.require_new_file(artefacts)

    head, exported = write_export(path, out, audience, kinds)
    document: dict[str, object] = {
        "peer": head.peer,
        "tier": audience.value,
        "exported": exported,
        "size": head.size,
        "root": head.root,
        "file": str(out),
    }
    if artefacts is not None:
        document.update(artefacts=str(artefacts), sessions=write_artefacts(path.parent, artefacts, audience))
    text = f"{exported} of {head.size} entries of {head.peer}, {audience.value} tier, written to {out}"
    print_result(document, text, as_json=json)


app.command("evidence")(evidence)
app.command("withdraw")(withdraw)
app.command("acknowledge")(acknowledge)
app.command("canaries")(canaries)
app.command("extraction")(extraction)


def _find_ledger(path: Path) -> Path:
    """Return the ledger in a state folder, or the path itself if it is a file. Raises UsageError."""
    file = path / "ledger.jsonl" if path.is_dir() else path
    return arguments.require_existing(file, "LEDGER")
