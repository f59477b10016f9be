"""Unpacks and verifies an exit bundle, knowing only the run id: without network, and without trusting its maker.

An *exit bundle* is a tar file with all that a leaving peer takes along: its state folder, its member's private models
(*builds*), and a signed manifest of the files. Two things in it are called a *head*. The chain's head is the newest
commit record. A ledger's head is a signed hash of the ledger so far, which other peers keep as its *notaries*. A
*receipt* is another peer's signature on the messages, or *frames*, that it has received from this one.

The checks are:

    bytes       each byte of the file, headers and padding included, follows from the signed manifest
    run         the genesis charter has the given run id and its founders' signatures
    chain       every record follows from the charter by its quorum's votes, up to the head that the manifest names
    state       checkpoints and means lead to the state of that head, bit for bit (but see `may_lack_shared_base`)
    models      the statements of the Shared Base and of each build are valid, and agree with that chain
    evidence    the signed heads match the ledger; sessions, receipts and other peers' heads are valid
    policies    each policy, including those in builds, has the digest that it is named after
    tokenizer   the tokenizer has the digest in the charter, if the charter names one
    passport    a member of the run issued the passport to the peer that made the bundle
    keys        the list of keys follows from the charter and the records

The first fault raises a LineageError that names the file. A model that withdrawn data affects is no fault, so that a
member can always leave with its work, and the report names it.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import msgspec

from peers.data.tokenizer import TOKENIZER_FOLDER, has_tokenizer
from peers.provenance.dsse import MAX_ENVELOPE_BYTES, unseal
from peers.provenance.mark import BUILD_MANIFEST_NAME
from peers.provenance.subjects import STATEMENT_NAME, Subject, digests
from peers.provenance.withdrawn import AssessedWithdrawal, is_affected
from peers.tools.build.sources import policy_digests
from peers.tools.exit import manifest as manifests
from peers.tools.exit import tarball
from peers.tools.exit.manifest import Key, Manifest
from peers.tools.lineage import verify
from peers.tools.lineage.affected import assess_model
from peers.tools.lineage.history import base_at, read_run
from peers.tools.lineage.notices import withdrawal_lines
from peers.tools.lineage.replay import replay
from peers.tools.lineage.withdrawal_evidence import collect_evidence
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Refused, admit
from swarm.charter.epochs import Rules
from swarm.charter.revocation import Retractions
from swarm.errors import LineageError, PassportError, PolicyError, ProtocolError, StateError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.sovereignty import statements
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.auditing.stored_heads import read_heads
from swarm.sovereignty.gaps import Gap, gaps_among, receipts_over_gaps
from swarm.sovereignty.ledger import LEDGER_NAME, read_entries, try_decode_line
from swarm.sovereignty.notary import NOTARY_FOLDER
from swarm.sovereignty.receipts import RECEIPTS_NAME
from swarm.sovereignty.signed import FrameReceipt
from swarm.storage.past_rounds import read_trail
from swarm.storage.policies import kept_policies, policies_of
from swarm.storage.shared_base import EXPORT
from swarm.sync.folder import VerifiedRound, end_of, verify_folder
from swarm.text.escaping import printable


@dataclass(frozen=True)
class BundleReport:
    """What a valid bundle contains. The field names are the keys of the `--json` output."""

    run_id: str
    run_name: str
    peer: PeerId
    peer_is: str
    """The role in the run of the peer that signed the bundle."""
    round: int
    state_digest: str
    files: int
    records: int
    means: int
    """The number of rounds that were replayed to the signed state."""
    ledger: str
    """The verdict on the ledger, as `tapestry audit verify` gives it."""
    ledger_entries: int
    later_heads: int
    """The number of ledger heads that notaries hold from after the bundle was made, whose entries it lacks."""
    countersigned_frames: int
    """The number of frames in the ledger that other peers' receipts confirm."""
    policies: int
    """The number of policies that sessions and builds name, and whose files are in the bundle."""
    policies_missing: int
    """The number of such policies whose files are missing."""
    models: tuple[str, ...]
    """The model folders that have a valid statement."""
    has_shared_base: bool
    """Whether the bundle holds the model of `round`, and not only its record."""
    has_private_key: bool
    has_passport: bool
    frozen: str
    """In an adapter run, the name of the frozen model, whose weights are not in the bundle."""
    withdrawals: tuple[AssessedWithdrawal, ...]
    """The data that members have withdrawn from the run, with its effect on the Shared Base."""
    affected_models: tuple[str, ...]
    """Those of `models` that withdrawn data affects."""

    @property
    def text(self) -> str:
        """The report for the terminal."""
        ledger = f"ledger {self.ledger}: {self.ledger_entries} entries, {self.countersigned_frames} countersigned"
        if self.later_heads:
            ledger += f"; notaries hold {self.later_heads} heads of later entries"
        policies = f"policies of its sessions and builds: {self.policies}"
        if self.policies_missing:
            policies += f", {self.policies_missing} missing (`tapestry exit --policy` adds them)"

        shared_base = f"Shared Base of round {self.round}, state {self.state_digest}"
        if not self.has_shared_base:
            shared_base = (
                f"it lacks the Shared Base of round {self.round}, because the state folder had no checkpoint: "
                "`tapestry export INVITE --out FOLDER` fetches the model from the run"
            )

        lines = [
            f"verified: {self.files} files of {self.peer} ({self.peer_is}), run {self.run_name} ({self.run_id})",
            shared_base,
            f"records {self.records} of {self.round} rounds; means replayed {self.means} of {self.round}",
            ledger,
            policies,
            f"models with statements: {', '.join(self.models) or 'none'}",
        ]
        if self.affected_models:
            lines.append(f"affected by withdrawn data: {', '.join(self.affected_models)}")
        lines += withdrawal_lines(self.withdrawals, subject="the Shared Base")
        if self.has_private_key:
            lines.append("it holds the peer's private key")
        else:
            lines.append("it holds no private key, which the peer needs to go on (`tapestry exit --with-private-key`)")
        if not self.has_passport:
            lines.append("it holds no passport, which all but volunteers need to go on (`tapestry exit --passport`)")
        if self.frozen:
            lines.append(f"it lacks the frozen weights of {self.frozen}: {manifests.GUIDE_NAME} says how to get them")
        return "\n".join(lines)


def check_bundle(bundle: Path, run_id: str, notaries: Sequence[Path], into: Path) -> BundleReport:
    """Unpack a bundle into the empty folder `into`, and check all of it.

    Args:
        notaries: files or folders with the heads of this peer's ledger that other peers hold.

    Raises:
        UsageError: there is no such file.
        LineageError: a check fails.
    """
    try:
        return _check(bundle, run_id, notaries, into)
    except LineageError as error:
        # Users know only the paths inside the bundle.
        raise LineageError(str(error).replace(f"{into}/", "")) from None


def _check(bundle: Path, run_id: str, notaries: Sequence[Path], into: Path) -> BundleReport:
    peer, manifest = unpack(bundle, into)
    leaving = manifest.predicate  # what the manifest says besides its list of files
    state = into / manifests.STATE_FOLDER
    try:
        run = read_run(state, run_id)
    except UsageError:
        raise LineageError(f"{bundle} holds no charter") from None

    verified_rounds = verify_folder(run, state)
    head = end_of(run, verified_rounds)
    if base_at(run, head) != leaving.base:
        raise LineageError(f"{manifests.MANIFEST_NAME} names another head than the records lead to")
    replayed = replay(run, state, verified_rounds)
    has_shared_base = manifests.has_shared_base(subject.name for subject in manifest.subject)
    needs_state = has_shared_base or not may_lack_shared_base(run)
    if needs_state and replayed.base_N is None:
        raise LineageError(f"no checkpoint and no means in {bundle} lead to the state of round {head.round}")

    _check_keys(into, keys_of(run, verified_rounds, peer))
    passport = into / manifests.PASSPORT_NAME
    if passport.exists():
        check_passport(passport.read_bytes(), run, verified_rounds, peer)
    _check_tokenizer(state, run)
    countersigned, session_policies = _check_evidence(state, run, peer)
    needed_policies, included_policies = _check_policies(into, session_policies)

    ledger = state / LEDGER_NAME
    ledger_audit = None
    if ledger.exists():
        ledger_audit = audit(ledger, notaries, peer, until_s=leaving.made_at)
        if ledger_audit.faults:
            raise LineageError(f"{manifests.STATE_FOLDER}/{LEDGER_NAME}: {ledger_audit.faults[0]}")

    verdicts = _check_models(into, state, run.id)
    return BundleReport(
        run_id=run.id,
        run_name=run.charter.run.name,
        peer=peer,
        peer_is=verify.role_of(peer, run, verified_rounds),
        round=head.round,
        state_digest=head.state_digest.hex(),
        files=len(manifest.subject),
        records=len(verified_rounds),
        means=replayed.rounds,
        ledger="none" if ledger_audit is None else ledger_audit.verdict,
        ledger_entries=0 if ledger_audit is None else ledger_audit.entries,
        later_heads=0 if ledger_audit is None else ledger_audit.later_heads,
        countersigned_frames=countersigned,
        policies=len(needed_policies & included_policies),
        policies_missing=len(needed_policies - included_policies),
        models=tuple(verdicts),
        frozen=printable(leaving.base.origin) if leaving.base.frozen else "",
        has_shared_base=has_shared_base,
        has_private_key=leaving.has_private_key,
        has_passport=passport.exists(),
        withdrawals=assess_model(collect_evidence(run, state), head.round, head.state_digest.hex()),
        affected_models=tuple(name for name, verdict in verdicts.items() if is_affected(verdict.withdrawals)),
    )


def may_lack_shared_base(run: Run) -> bool:
    """Return whether a run has peers that do not vote, and so may crash before they have saved any model."""
    return run.charter.quorum.kind == "committee"


def unpack(bundle: Path, into: Path) -> tuple[PeerId, Manifest]:
    """Unpack every file below `into`, and return the signer and the manifest. Raises UsageError or LineageError."""
    if not bundle.is_file():
        raise UsageError(f"bundle {bundle} does not exist")
    try:
        with bundle.open("rb") as file:
            envelope = tarball.read_first(file, manifests.MANIFEST_NAME, MAX_ENVELOPE_BYTES, str(bundle))
            peer, payload = unseal(envelope, manifests.MANIFEST_NAME)
            # Decoding refuses any name that would lead out of `into`.
            manifest = manifests.decode(payload, str(bundle))
            if manifest.predicate.peer != peer:
                raise LineageError(f"{manifests.MANIFEST_NAME} is signed by {peer} and speaks for another peer")
            for subject, size_bytes in zip(manifest.subject, manifest.predicate.sizes_bytes, strict=True):
                _unpack_file(file, subject, size_bytes, into)
            tarball.read_end(file, bundle)
    except OSError as error:
        raise StateError(f"cannot unpack {bundle}: {error.strerror}: {error.filename or into}") from None

    has_key = manifests.IDENTITY_NAME in {subject.name for subject in manifest.subject}
    if has_key != manifest.predicate.has_private_key:
        raise LineageError(f"{manifests.MANIFEST_NAME} does not say whether a private key is in the bundle")
    return peer, manifest


def _unpack_file(bundle: BinaryIO, subject: Subject, size_bytes: int, into: Path) -> None:
    """Copy the bundle's next file below `into`, and check it against its signed digests."""
    target = into / subject.name
    target.parent.mkdir(parents=True, exist_ok=True)
    with target.open("xb") as copy:
        target.chmod(0o600)
        tarball.read_member(bundle, subject.name, size_bytes, copy.write)
    with target.open("rb") as copy:
        if subject.digest != digests(copy)[0]:
            raise LineageError(f"{subject.name} is not the file that was signed")


def keys_of(run: Run, verified_rounds: Sequence[VerifiedRound], peer: PeerId) -> tuple[Key, ...]:
    """List every public key that the charters and records name, with its roles. `peer` made the bundle."""
    roles: dict[PeerId, set[str]] = defaultdict(set)
    roles[peer].add("made this bundle")
    for rules in _all_rules(run, verified_rounds):
        for member in rules.charter.members:
            for key in rules.revoked.history_of(member).keys:
                roles[key].add(f"member {member.name}")
            if member.recovery_key:
                roles[member.recovery_key].add(f"recovery key of {member.name}")

    first_charter = run.genesis.charter
    for key in first_charter.founders.keys:
        roles[key].add("founder")
    for key in first_charter.genesis.peers:
        roles[key].add("genesis peer")
    for key in first_charter.genesis.witnesses:
        roles[key].add("witness")

    for verified in verified_rounds:
        for participant in verified.decided.roster.participants:
            roles[participant.peer].add(f"peer of {participant.member}, {participant.region}")
    return tuple(Key(id=key, roles=tuple(sorted(roles[key]))) for key in sorted(roles))


def _all_rules(run: Run, verified_rounds: Sequence[VerifiedRound]) -> list[Rules]:
    """Return the founding rules, followed by each version that a record has brought."""
    return list(dict.fromkeys((run.genesis.rules, *(verified.after.rules for verified in verified_rounds))))


def _check_keys(into: Path, expected: tuple[Key, ...]) -> None:
    path = into / manifests.KEYS_NAME
    try:
        listed = msgspec.json.decode(path.read_bytes(), type=tuple[Key, ...])
    except (OSError, msgspec.DecodeError) as error:
        raise LineageError(f"{manifests.KEYS_NAME} is no list of keys: {error}") from None
    if listed != expected:
        raise LineageError(f"{manifests.KEYS_NAME} is not the list that charter and records give")


def check_passport(data: bytes, run: Run, verified_rounds: Sequence[VerifiedRound], peer: PeerId) -> None:
    """Raise LineageError unless a bundle's passport was valid for this peer under some charter of the run."""
    try:
        signed = passports.decode(data)
    except PassportError as error:
        raise LineageError(f"{manifests.PASSPORT_NAME}: {error}") from None

    # The passport may have expired since, so it is judged at the start of its validity.
    valid_from_s = signed.payload.not_before
    verdicts: list[Admitted | Refused] = []
    for rules in _all_rules(run, verified_rounds):
        # A ban does not make it another peer's passport.
        keys_only = Retractions(key_changes=rules.revoked.key_changes)
        verdicts.append(admit(signed, peer, rules.charter, run.id, valid_from_s, keys_only))
    was_ever_admitted = any(isinstance(verdict, Admitted) for verdict in verdicts)
    if isinstance(verdicts[-1], Refused) and not was_ever_admitted:
        raise LineageError(f"{manifests.PASSPORT_NAME} is no passport of this peer: {verdicts[-1].reason}")


def _check_tokenizer(state: Path, run: Run) -> None:
    """Check the tokenizer of an adopted checkpoint. Bundles of earlier versions have none."""
    folder = state / TOKENIZER_FOLDER
    if folder.exists() and not has_tokenizer(folder, run.charter.model.tokenizer_digest):
        raise LineageError(f"{folder} is not the tokenizer that the charter names")


def _check_policies(into: Path, session_policies: frozenset[str]) -> tuple[frozenset[str], frozenset[str]]:
    """Return the digests of the policies that sessions and builds name, and of the policy files in the bundle."""
    builds = [path.parent for path in sorted((into / manifests.BUILDS_FOLDER).glob(f"*/{BUILD_MANIFEST_NAME}"))]
    needed = set(session_policies)
    included: set[str] = set()
    try:
        for build in builds:
            needed.update(policy_digests(build))
        for folder in (into / manifests.STATE_FOLDER, *builds):
            included.update(kept_policies(folder))
    except (PolicyError, StateError) as error:
        raise LineageError(str(error)) from None
    return frozenset(needed), frozenset(included)


def _check_evidence(state: Path, run: Run, peer: PeerId) -> tuple[int, frozenset[str]]:
    """Check the training sessions, the receipts, and the ledger heads that this peer keeps for others.

    Returns the number of countersigned frames in the ledger, and the digests of the policies that sessions name.
    """
    if not (state / LEDGER_NAME).exists():
        return 0, frozenset()
    trail = read_trail(state)
    if trail.faults:
        raise LineageError(trail.faults[0])

    heads, problems = read_heads(sorted((state / NOTARY_FOLDER).glob("*.jsonl")))
    if problems:
        raise LineageError(problems[0])
    if any(signed.head.run_id != run.id for signed in heads):
        raise LineageError(f"{state / NOTARY_FOLDER} holds heads of another run")

    with (state / LEDGER_NAME).open("rb") as lines:
        entries = (try_decode_line(line) for line in lines)
        sent = Counter((entry.peer, entry.digest) for entry in entries if entry is not None)
    receipt_files = sorted((state / RECEIPTS_NAME / "got").glob("*.jsonl"))  # one for each peer that issued some
    gaps = gaps_among(read_entries(state / LEDGER_NAME))
    countersigned = sum(_check_receipts(path, run, peer, sent, gaps) for path in receipt_files)
    return countersigned, policies_of(trail.sessions)


def _check_receipts(path: Path, run: Run, peer: PeerId, sent: Counter[tuple[str, str]], gaps: Sequence[Gap]) -> int:
    """Check the receipts from one other peer, and return the number of frames that it has countersigned.

    Args:
        sent: the ledger's frames by recipient and digest. Each countersigned frame is subtracted, so it counts once.
        gaps: the lost parts of the ledger. Receipts from their time cannot be compared with it, and do not count.
    """
    receipts: list[FrameReceipt] = []
    for signed in statements.read(path):
        try:
            receipt = FrameReceipt.read(signed)
        except ProtocolError as error:
            raise LineageError(f"{path.name} among the receipts: {error}") from None
        if (signed.author, receipt.sender, receipt.run_id) != (path.stem, peer, run.id):
            raise LineageError(f"{path.name} among the receipts holds one that is for somebody else")
        receipts.append(receipt)

    author = path.stem
    over_gaps = receipts_over_gaps(gaps, receipts)
    digests = [digest for receipt in receipts if receipt.number not in over_gaps for digest in receipt.frames]
    for digest in digests:
        sent[author, digest] -= 1
        if sent[author, digest] < 0:
            raise LineageError(f"{author} has countersigned a frame that the ledger does not have")
    return len(digests)


def _check_models(into: Path, state: Path, run_id: str) -> dict[str, verify.Verdict]:
    """Verify every model that has a statement, and return the verdicts by the models' paths in the bundle."""
    folders = [state / EXPORT, *sorted((into / manifests.BUILDS_FOLDER).glob("*/model"))]
    verdicts: dict[str, verify.Verdict] = {}
    for folder in folders:
        if not (folder / STATEMENT_NAME).is_file():
            continue
        verdict = verify.verify(folder, state, run_id)
        if folder.name == EXPORT and not verdict.coverage.weights:
            raise LineageError(f"nothing in the bundle leads to the base that {folder} is said to be")
        verdicts[folder.relative_to(into).as_posix()] = verdict
    return verdicts
