"""Decides what may leave a peer, before a byte of it goes: by the data's label, the recipients and the numbers.

Only the gate can make a `Permit`. It does not know how frames are sent: the audited transport (swarm.net.audited) sends
them and records their bytes.

Rules, in order:
  0. Nothing leaves if the data's `uses` do not name the Shared Base, or if the charter does not accept its licence. The
     same holds if the data demands an isolation or a protection that is not in force.
  1. Nothing derived from `private` data leaves, unless its policy names a protection.
  2. An update with a NaN or an infinity in it, or with a chunk above the charter's norm bound, does not leave.
  3. A single update crosses a border only if the charter's `min_contributors` is 1 and its data is `open`. Then a sum
     may hold a single update, so other data goes into no sum that may cross. An update that is masked among enough
     members (swarm.reduce.secure) is no single update to its recipients.
  4. An aggregate crosses a border only if it holds at least `min_contributors` members, or none: then it is zeros. An
     aggregate that may not cross goes through no relay abroad either, though a relay could not read it.
  5. A vote on a candidate base (`quality`) goes to peers that take part. It stays here if the held-out data is not for
     evaluation, is under a protection, or is `private` and its owner lets no votes out. A vote is one bit; only for
     `open` data it also tells the change of the loss, in per cent.
  6. Observers get records and published figures; in members' runs they need a passport. The figures have no loss if the
     data is `private` or trained on with differential privacy.
  7. A metrics service outside the run gets this peer's own figures if the policy names its address. They have the loss
     only for `open` data that is under no protection.
  8. The only data that leaves is text of a corpus that the charter names. It goes to peers that take part.
"""

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial

from swarm.charter.rules import SECURE_MEMBERS
from swarm.identity.peer_id import PeerId
from swarm.sandbox.levels import NONE, is_enough
from swarm.sovereignty import permit as permits
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions, unaccepted_licences
from swarm.sovereignty.permit import PROTOCOL_KINDS, Decision, Denied, Kind, Permit
from swarm.sovereignty.privacy import Budget, Receipt, check_receipt
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.vector.grid import Grid, Readable, all_fit
from swarm.vector.turns import largest_rms, rms_by_turns


@dataclass(frozen=True)
class ActivePolicy:
    """The part of a policy that binds this peer's training data."""

    digest: str
    """Hex SHA-256 (`Policy.digest`)."""
    restrictions: Restrictions
    """Restrictions of all the data together."""
    figures_to: frozenset[str] = frozenset()
    """Addresses of metrics services outside the run."""


@dataclass(frozen=True)
class BorderRules:
    """Rules of the charter in force for everything that leaves a region or a peer."""

    min_contributors: int
    """Members that an aggregate must hold to go to every region."""
    licences: Collection[str] = ()
    """Accepted licences; all are, if none is named."""


class Gate:
    """One peer's gate, under its policy's strictest label and the charter's border rule."""

    def __init__(
        self,
        *,
        region: str,
        label: Label,
        min_contributors: int,
        policy: ActivePolicy | None = None,
        budget: Budget | None = None,
        on_decision: Callable[[Decision], None] | None = None,
        held_out: Restrictions | None = None,
    ) -> None:
        """Without a `policy` the label alone decides, as it must before there is any data.

        Args:
            budget: for differential privacy; every update then needs a receipt within it.
            decided: is called with each decision before it is acted on.
            held_out: binds the data that candidate bases are scored on, if that is not the training data.
        """
        self._region = region
        self._label = label
        self._charters = partial(BorderRules, min_contributors)
        self._policy = policy or ActivePolicy("", Restrictions(label=label, votes=label is not Label.PRIVATE))
        assert self._policy.restrictions.label is label, "one label, said twice"
        self._budget = budget
        self._decided = on_decision
        self._held_out = held_out
        self._protections = frozenset[Privacy]()
        self._isolation = NONE
        self._weighed: tuple[Readable, float] | None = None
        self._last_denied: Decision | None = None
        """The last denied aggregate, which is recorded once a round and not for every chunk."""
        self.protocol_permit = self._permit("protocol", PROTOCOL_KINDS, None)
        """For frames that carry neither an update nor a fresh aggregate."""

    def protect(self, by: Privacy) -> None:
        """Puts a protection in force for everything that leaves from now on.

        The caller must know that the protection is given, as by the charter's aggregation.
        """
        self._protections |= {by}

    def set_policy(self, policy: ActivePolicy) -> None:
        """Judges by another policy of the same label: the run has given this peer more of its own text."""
        assert policy.restrictions.label is self._label, "the run's text is always open"
        self._policy = policy

    def follow_charter(self, border: Callable[[], BorderRules]) -> None:
        """Asks `border` for the charter's rules at each judgement from now on. The member's own policy stays."""
        self._charters = border

    @property
    def _min_contributors(self) -> int:
        return self._charters().min_contributors

    def set_isolation(self, level: str) -> None:
        """Notes the trainer's isolation, as its launcher reported it. Until then it counts as not isolated."""
        self._isolation = level

    async def weigh(self, update_N: Readable, grid: Grid, rms: float | None = None) -> None:
        """Measures an update for the judgement that follows at once, and lets the event loop go on meanwhile.

        An update that was not weighed is measured when it is judged. `rms` is from the node's own last pass over it.
        """
        self._weighed = update_N, await rms_by_turns(update_N, grid) if rms is None else rms

    def check_update(
        self,
        *,
        round_number: int,
        update_N: Readable,
        grid: Grid,
        max_rms: float,
        recipients: Mapping[PeerId, str],
        regions: Collection[str],
        basis: str = "",
        receipt: Receipt | None = None,
        masked_among: int = 0,
    ) -> Permit | Denied:
        """Whether this peer's own update may go to `recipients` (peer id -> region).

        Args:
            update_N: float32 [N], residual included: exactly the numbers that will be encoded.
            max_rms: bounds the root mean square of each chunk.
            regions: those of the whole round, since sums go to them.
            basis: the attempt that the update is for (`permit.basis_of`), for the record of this decision.
            masked_among: distinct members that sum it under masks, this one included; 0 if its owners read it.
        """
        denied = self._refusal(update_N, grid, max_rms, receipt)
        if denied is None and masked_among < max(SECURE_MEMBERS, self._min_contributors):
            denied = self._border(recipients, regions)
        self._record("update", round_number, denied, basis)
        if denied is not None:
            return denied
        stays_in = self._region if self._min_contributors > 1 else ""
        return self._permit(f"update/{round_number}", frozenset({Kind.UPDATE}), frozenset(recipients), stays_in)

    def precheck_update(
        self, *, round_number: int, update_N: Readable, grid: Grid, max_rms: float, receipt: Receipt | None
    ) -> Denied | None:
        """Why this peer's own update may go to no peer at all; None if that depends on the recipients.

        For callers that say in advance what this peer gives to a round. A refusal is recorded. The arguments are those
        of `check_update`.
        """
        denied = self._refusal(update_N, grid, max_rms, receipt)
        if denied is not None:
            self._record("update", round_number, denied)
        return denied

    def _unpaid(self, receipt: Receipt | None) -> Denied | None:
        """The refusal if a receipt for differential privacy is needed, and this one is missing or not good."""
        wrong = None if self._budget is None else check_receipt(receipt, self._budget)
        return None if wrong is None else self._deny(*wrong)

    def _refusal(self, update_N: Readable, grid: Grid, max_rms: float, receipt: Receipt | None) -> Denied | None:
        weighed, self._weighed = self._weighed, None  # for one judgement: the memory may hold another update later
        if unpaid := self._unpaid(receipt):
            return unpaid
        bound = self._policy.restrictions
        if Use.SHARED_BASE not in bound.uses:
            return self._deny(
                Reason.PURPOSE_MISMATCH,
                f"the policy allows {', '.join(sorted(bound.uses)) or 'nothing'}, not {Use.SHARED_BASE}",
            )
        refused = find_licence_fault(bound, self._charters().licences)
        if refused is not None:
            return self._deny(Reason.LICENCE_NOT_ACCEPTED, refused)
        if exposed := self._too_exposed(bound):
            return exposed
        given = self._protections if self._budget is None else self._protections | {Privacy.DP}
        missing = sorted(bound.privacy - given)
        if missing:
            return self._deny(
                Reason.PRIVACY_MISSING, f"the policy demands {' and '.join(missing)}, which is not in force here"
            )
        if self._label is Label.PRIVATE and not bound.privacy:
            return self._deny(
                Reason.PRIVATE_DATA, "the data is labelled private and no privacy tier allows it to leave"
            )
        largest = weighed[1] if weighed is not None and weighed[0] is update_N else largest_rms(update_N, grid)
        if not largest <= max_rms:  # a NaN fails every comparison
            # Squares of numbers that are too large to travel are infinite.
            if not (math.isfinite(largest) or all(all_fit(update_N[grid.bounds(n)]) for n in range(grid.chunks))):
                return self._deny(
                    Reason.OUT_OF_RANGE, "the update holds a NaN, an infinity or a number above 2**100: did it diverge?"
                )
            return self._deny(
                Reason.NORM_BOUND,
                f"a chunk of the update has a root mean square of {largest:.3g}, the charter allows {max_rms:g} "
                "(reduce.max_rms): did it diverge?",
            )
        return None

    def _too_exposed(self, bound: Restrictions) -> Denied | None:
        reason = f'the policy demands isolation "{bound.isolation}", the trainer has reported "{self._isolation}"'
        return None if is_enough(self._isolation, bound.isolation) else self._deny(Reason.ISOLATION_TOO_LOW, reason)

    def _border(self, recipients: Mapping[PeerId, str], regions: Collection[str]) -> Denied | None:
        """The refusal if a single update that can be read may not go to these recipients or regions."""
        abroad = sorted({region for region in recipients.values() if region != self._region})
        if abroad and self._min_contributors > 1:
            return self._deny(
                Reason.SINGLE_UPDATE_WOULD_CROSS,
                f"single updates may not leave region {self._region} (min_contributors = {self._min_contributors}), "
                f"and this round's members are also in {', '.join(abroad)}",
            )
        others = sorted(set(regions) - {self._region})
        if others and self._min_contributors == 1 and self._label is not Label.OPEN:
            return self._deny(
                Reason.LABEL_FORBIDS_CROSSING,
                f"the data is labelled {self._label}, so its single update may not leave region {self._region}; under "
                f"min_contributors = 1 a sum of one may, and this round's members are also in {', '.join(others)}",
            )
        return None

    def withhold(self, code: Reason, reason: str, *, round_number: int) -> Denied:
        """Records that an update stays here for a reason that the round found before it asked the gate."""
        denied = self._deny(code, reason)
        self._record("update", round_number, denied)
        return denied

    def check_aggregate(
        self, *, members: int, recipient: PeerId, recipient_region: str, round_number: int = 0
    ) -> Permit | Denied:
        """Whether an aggregate of `members` distinct members may go to one peer."""
        if recipient_region != self._region and 0 < members < self._min_contributors:
            denied = self._deny(
                Reason.AGGREGATE_TOO_SMALL,
                f"an aggregate of {members} members may not leave region {self._region} "
                f"(min_contributors = {self._min_contributors})",
            )
            self._record("aggregate", round_number, denied)
            return denied
        stays_in = self._region if 0 < members < self._min_contributors else ""
        return self._permit(
            f"aggregate/{members}", frozenset({Kind.RESULT, Kind.SUM}), frozenset({recipient}), stays_in
        )

    def check_verdict(self, *, round_number: int) -> Permit | Denied:
        """Whether this peer's vote on a candidate base may go to the peers in the round. The decision is recorded.

        `may_report_loss_change` says whether the vote may tell more than one bit.
        """
        bound = self._scored_on
        if Use.EVALUATION not in bound.uses:
            denied = self._deny(
                Reason.PURPOSE_MISMATCH, f"the policy allows {', '.join(sorted(bound.uses))}, not {Use.EVALUATION}"
            )
        elif bound.privacy:
            denied = self._deny(
                Reason.PRIVACY_MISSING, f"no vote is under {' and '.join(sorted(bound.privacy))}, as its data must be"
            )
        elif not bound.votes:
            denied = self._deny(
                Reason.PRIVATE_DATA, "the data it was scored on is private, and its policy lets no vote out (votes)"
            )
        else:
            denied = self._too_exposed(bound)
        allowed = Reason.ALLOWED if self.may_report_loss_change else Reason.VERDICT_ONLY
        self._record("verdict", round_number, denied, allowed=allowed)
        return denied or self._permit(f"verdict/{round_number}", frozenset({Kind.VERDICT}), None)

    @property
    def may_report_loss_change(self) -> bool:
        """Whether a verdict may say by how much the loss on the held-out data has changed."""
        return self._scored_on.label is Label.OPEN and not self._scored_on.privacy

    @property
    def _scored_on(self) -> Restrictions:
        """The restrictions of the data that this peer scores candidate bases on."""
        if self._held_out is not None:
            return self._held_out
        bound = self._policy.restrictions
        return bound if self._budget is None else replace(bound, privacy=bound.privacy | {Privacy.DP})

    def check_observation(self, *, recipient: PeerId, is_admitted: bool, admission: str) -> Permit | Denied:
        """Whether records and this peer's published figures may go to an observer."""
        if admission == "member" and not is_admitted:
            return self._deny(
                Reason.NOT_ADMITTED, "this run shows its records and figures to holders of a passport only"
            )
        return self._permit("observation", frozenset({Kind.OBSERVED}), frozenset({recipient}))

    def check_corpus(
        self, *, corpus: str, shared: Collection[str], recipient: PeerId, is_text: bool = True
    ) -> Permit | Denied:
        """Whether pieces of a corpus, or else of model files, may go to a peer that takes part.

        Args:
            corpus: digest of the corpus.
            shared: digests of the corpora that the charter in force names.
        """
        if corpus not in shared:
            return self._deny(Reason.NOT_SHARED, "this run's charter names no such corpus")
        kind, ending = (Kind.CORPUS, permits.SHARDS_PERMIT) if is_text else (Kind.MODEL_FILES, "")
        return self._permit(f"{kind}/{corpus[:16]}{ending}", frozenset({kind}), frozenset({recipient}))

    def permit_spot_check(self, auditor: PeerId) -> Permit:
        """For parts of peers that have named the run's open text as their source. Such a run has one region."""
        return self._permit("audit", frozenset({Kind.AUDITED}), frozenset({auditor}))

    def check_figures(self, *, address: str) -> Permit | Denied:
        """Whether this peer's own figures may go to a metrics service outside the run. The decision is recorded."""
        denied = None
        if address not in self._policy.figures_to:
            named = ", ".join(sorted(self._policy.figures_to)) or "none"
            denied = self._deny(
                Reason.SERVICE_NOT_NAMED, f"no figures may go to {address}: the policy's figures_to names {named}"
            )
        self._record("figures", 0, denied)
        return denied or self._permit(f"figures/{address}", frozenset({Kind.FIGURES}), frozenset({address}))

    @property
    def may_export_loss(self) -> bool:
        """Whether figures for a service outside the run may hold the training loss."""
        bound = self._policy.restrictions
        return bound.label is Label.OPEN and not bound.privacy and self._budget is None

    @property
    def may_publish_loss(self) -> bool:
        """Whether this peer's training loss may be published: it is derived from the data."""
        return self._label is not Label.PRIVATE and self._budget is None

    def _deny(self, code: Reason, reason: str) -> Denied:
        return Denied(code, reason, self._policy.digest)

    def _record(
        self, subject: str, round_number: int, denied: Denied | None, basis: str = "", allowed: Reason = Reason.ALLOWED
    ) -> None:
        if denied is None:
            decision = Decision("permit", subject, round_number, allowed, self._policy.digest, basis)
        else:
            decision = Decision("denied", subject, round_number, denied.code, self._policy.digest, basis, denied.reason)
        if self._decided is None or decision == self._last_denied:
            return
        if subject == "aggregate":
            self._last_denied = decision
        self._decided(decision)

    @staticmethod
    def _permit(id: str, kinds: frozenset[Kind], peers: frozenset[str] | None, region: str = "") -> Permit:
        return Permit(permits._GATE_TOKEN, id, kinds, peers, region)  # pyright: ignore[reportPrivateUsage]


def find_licence_fault(bound: Restrictions, accepted: Collection[str]) -> str | None:
    """Why data under these licences may not be trained on in a run that accepts some; None if it may."""
    if not accepted:
        return None
    others = unaccepted_licences(bound.licences, accepted) if bound.licences else ["no licence"]
    if not others:
        return None
    return f"the data is under {' and '.join(others)}, and this run's charter accepts {', '.join(sorted(accepted))}"
