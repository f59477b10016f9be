"""`tapestry passport` issues, revokes and checks passports as files. `tapestry admit` sends one to a waiting peer."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from peers.cli import arguments
from peers.cli.governing import CharterOption, DocumentsOption, read_rules
from peers.cli.output import JsonFlag, print_message, print_result
from swarm.charter import countries, epochs, proposal
from swarm.charter import passport as passports
from swarm.charter.admission import Reason, Refused, member_named
from swarm.charter.documents import read_document, write_document
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.charter.revocation import Revocation, SignedRevocation, describe_scope, revocation_digest
from swarm.clock import unix_s
from swarm.errors import CharterError, PassportError, UsageError
from swarm.governance.expulsion import describe_consequences, describe_expulsion, find_member
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import printable, shell_word

app = typer.Typer(description="Admit a peer to a run as one of a member's own, withdraw it, or check a passport.")

_REFUSAL_CAUSES = {
    Reason.WRONG_RUN: "it is for another run than this charter's",
    Reason.WRONG_PEER: "it is for another peer",
    Reason.UNKNOWN_MEMBER: "the charter has no member of its name",
    Reason.BAD_SIGNATURE: "its member's signature does not hold",
    Reason.EXPIRED: "it has expired",
    Reason.NOT_YET_VALID: "it is not valid yet",
    Reason.WRONG_REGION: "the charter does not place its jurisdiction in its region",
    Reason.SELF_SIGNED: "the peer signed it itself, and this run does not admit volunteers",
    Reason.REVOKED: "it is revoked, or its member has replaced the key that signed it",
}
_MIN_KEY_ID_LETTERS = 40
"""A shorter `--member` is taken for a name."""
_ValidDays = Annotated[
    int | None,
    typer.Option(ge=1, le=36_500, description="Days until the passport expires; as long as the run if left out."),
]


@app.command("revoke")
def revoke(
    file: Annotated[
        Path, typer.Argument(description="Where to write the revocation; one that exists is signed as well.")
    ],
    charter: CharterOption,
    identity: Annotated[Path, typer.Option(description="Key file of a member in force.")],
    peer: Annotated[str | None, typer.Option(description="Peer id whose passports are withdrawn.")] = None,
    passport: Annotated[Path | None, typer.Option(description="The one passport that is withdrawn.")] = None,
    member: Annotated[
        str | None,
        typer.Option(
            description="Name or key id of the member whose passports are withdrawn, all of them "
            "if --peer is left out; "
            "by default, you."
        ),
    ] = None,
    reason: Annotated[
        str, typer.Option(description="Why, in a sentence that every peer shows; required for a new file.")
    ] = "",
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Write or sign a file that withdraws passports, without the network. `tapestry run sign FILE` submits it.

    Your own need your signature only. Those of another member, or of a volunteer (its key is its peer id), need as many
    members as an amendment: each signs the same file with this command. To expel a member, `tapestry run expel` is
    simpler.
    """
    rules = read_rules(charter, documents)
    signer = Identity.load(identity)
    if signer.peer_id not in rules.member_keys:
        no_member = f"{signer.peer_id} is not the key of a member in force"
        raise CharterError(rules.why_key_is_unusable(signer.peer_id) or no_member)

    if file.exists():
        if peer or passport or member or reason:
            raise UsageError(f"{file} exists: to sign it give --identity only, to make another one another name")
        revocations = _read_revocations(file)
    else:
        arguments.require_new_file(file)
        revocation = _new_revocation(rules, signer, peer, passport, member, reason)
        if not reason:
            raise CharterError("a new revocation needs a reason, which every peer shows: add --reason")
        revocations = [SignedRevocation(revocation=revocation)]
    signed = [proposal.add_signature(document, rules, signer) for document in revocations]
    write_document(file, b"".join(map(epochs.encode, signed)), CharterError)

    if peer and not (member or passport) and rules.charter.admits_volunteers:
        print_message(f"warning: --peer covers only passports that you issued. To ban a volunteer, use --member {peer}")
    _print_revocations(file, signed, rules, as_json=json)


def _print_revocations(file: Path, signed: list[SignedRevocation], rules: Rules, *, as_json: bool) -> None:
    """Print what the revocations in a file withdraw, the signatures that they have and need, and the next step."""
    lines: list[str] = []
    for document in signed:
        expelled = proposal.expelled_by(document, rules)
        if expelled is None:
            lines.append(f"once this is in force, {describe_scope(document.revocation)} withdrawn")
        else:
            lines += [describe_expulsion(expelled, document.revocation.reason), *describe_consequences(expelled, rules)]

    counts = [proposal.count_signatures(document, rules) for document in signed]
    signatures = min(valid for valid, _ in counts)
    needed = max(needed for _, needed in counts)
    lines.append(f"signed, and not in force yet: {signatures} valid signatures, {needed} needed")
    submit = f"`tapestry run sign INVITE --identity KEY {shell_word(file)}`"
    if signatures < needed:
        lines.append(f"next: other members sign it with {submit}, or offline with this command and their --identity")
    else:
        lines.append(f"next: a member puts it in force with {submit}")

    first = signed[0].revocation
    print_result(
        {
            "file": str(file),
            "digest": revocation_digest(first),
            "key": first.key,
            "peer": first.peer,
            "passport": first.passport,
            "signatures": signatures,
            "threshold": needed,
        },
        "\n".join(map(printable, lines)),
        as_json=as_json,
    )


def _read_revocations(file: Path) -> list[SignedRevocation]:
    """Read a file of revocations. It may hold several, because `tapestry run ban` writes a line for each peer."""
    documents = proposal.decode(read_document(file, proposal.MAX_PROPOSAL_BYTES, CharterError))
    revocations = [document for document in documents if isinstance(document, SignedRevocation)]
    if len(revocations) < len(documents):
        raise CharterError(f"{file} is an amendment or a restart, not a revocation")
    return revocations


def _new_revocation(
    rules: Rules, signer: Identity, peer: str | None, passport: Path | None, member: str | None, reason: str
) -> Revocation:
    """Return the revocation that `--passport`, or else `--peer` and `--member`, describe."""
    if passport is not None:
        signed = passports.read(passport)
        # A volunteer would simply sign itself another passport, so its key is revoked instead.
        if signed.signer == signed.payload.peer_id:
            return Revocation(run_id=rules.run_id, key=signed.signer, peer=signed.signer, reason=reason)
        return proposal.new_revocation(rules, signer.peer_id, signed.signer, reason, passport=passports.digest(signed))

    if peer is None and member is None:
        raise UsageError("say what is withdrawn: --peer, --passport or --member")
    issuer = signer.peer_id if member is None else _issuer_named(rules, member)
    holder = None if peer is None else arguments.parse_peer(peer, "--peer")
    return proposal.new_revocation(rules, signer.peer_id, issuer, reason, peer=holder)


def _issuer_named(rules: Rules, typed: str) -> PeerId:
    """Return the key that `--member` stands for. A volunteer has no name in the charter, so any key id is accepted."""
    if len(typed) >= _MIN_KEY_ID_LETTERS and member_named(rules.charter, typed) is None:
        return arguments.parse_peer(typed, "--member")
    return rules.key_of(find_member(rules, typed))


@app.command("issue")
def issue(
    out: Annotated[Path, typer.Argument(description="Where to write the passport; must not exist yet.")],
    charter: CharterOption,
    identity: Annotated[Path, typer.Option(description="Key file of the member that owns the peer.")],
    peer: Annotated[str, typer.Option(description="Peer id of the peer that is admitted.")],
    jurisdiction: arguments.CountryOption,
    valid_days: _ValidDays = None,
    observer: Annotated[
        bool, typer.Option("--observer", description="For somebody who watches: it may take no part and see no update.")
    ] = False,
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Sign a passport with a member's key, which states that the peer is the member's and in which country it is."""
    arguments.require_new_file(out)
    rules = read_rules(charter, documents)
    member = Identity.load(identity)
    peer_id = arguments.parse_peer(peer, "--peer")

    signed = _issue_passport(rules, member, peer_id, jurisdiction, valid_days, observer=observer)
    write_document(out, passports.encode(signed), PassportError)
    document = _passport_fields(signed) | {"file": str(out)}
    print_result(document, f"{_describe_passport(signed)}, written to {out}", as_json=json)


def _issue_passport(
    rules: Rules, member: Identity, peer: PeerId, country: str, days: int | None, *, observer: bool = False
) -> SignedPassport:
    code = countries.code_of(country, "--jurisdiction", rules.charter.jurisdictions)
    role = "observer" if observer else "peer"
    now_s = unix_s()
    expires_s = passports.RUN_END if days is None else now_s + days * arguments.DAY_S
    return rules.issue_passport(member, peer, code, expires_s, now_s, role)


@app.command("verify")
def verify(
    file: Annotated[Path, typer.Argument(description="A passport file.")],
    charter: CharterOption,
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Check a passport against a charter; exit 1 with the cause when the run would refuse it."""
    rules = read_rules(charter, documents)
    signed = passports.read(file)
    verdict = rules.admit(signed, signed.payload.peer_id, unix_s())
    if isinstance(verdict, Refused):
        raise PassportError(f"passport refused ({verdict.reason}): {_REFUSAL_CAUSES[verdict.reason]}")
    print_result(_passport_fields(signed), f"valid: {_describe_passport(signed)}", as_json=json)


def _passport_fields(signed: SignedPassport) -> dict[str, Any]:
    payload: dict[str, Any] = msgspec.to_builtins(signed.payload)
    return payload | {"signer": signed.signer, "digest": passports.digest(signed), "valid": True}


def _describe_passport(signed: SignedPassport) -> str:
    payload = signed.payload
    role = "a peer" if payload.role == "peer" else "an observer"
    until = "the run ends"
    if payload.expires < passports.RUN_END:
        until = datetime.fromtimestamp(payload.expires, UTC).date().isoformat()
    return (
        f"{payload.peer_id} is {role} of {payload.member} in {countries.format_country(payload.jurisdiction)}, "
        f"region {payload.region}, until {until}"
    )


def admit(
    peer: Annotated[
        str, typer.Argument(metavar="PEERID", description="What `tapestry join` shows on the waiting machine.")
    ],
    identity: Annotated[Path, typer.Option(description="Key file of the member that answers for the peer.")],
    jurisdiction: arguments.CountryOption,
    invite: Annotated[
        str, typer.Option(description="The run's invite; the line that the waiting machine shows has it.")
    ],
    valid_days: _ValidDays = None,
    as_json: JsonFlag = False,
) -> None:
    """Let a peer into a members' run as one of this member's own. It starts by itself; no file is sent.

    Signs the same passport as `tapestry passport issue`, and leaves it where the waiting peer asks for it.
    """
    from peers.cli.invite import read_invite

    _, decoded_invite = read_invite(invite, identity)
    peer_id = arguments.parse_peer(peer, "PEERID")
    countries.code_of(jurisdiction, "--jurisdiction")  # A wrong country is refused before the network starts.

    from peers.running.visiting import deliver_passport
    from swarm.platform.loop import run_loop

    member = Identity.load(identity)
    delivery = deliver_passport(
        decoded_invite, lambda run: _issue_passport(run.rules, member, peer_id, jurisdiction, valid_days)
    )
    payload = run_loop(delivery).payload

    document = {
        "peer_id": payload.peer_id,
        "member": payload.member,
        "region": payload.region,
        "jurisdiction": payload.jurisdiction,
    }
    country = countries.format_country(payload.jurisdiction)
    text = f"{payload.peer_id} takes part as a peer of {payload.member} from now on, under the law of {country}"
    print_result(document, text, as_json=as_json)
