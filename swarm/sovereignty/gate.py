"""The policy gate, which decides what may leave a peer before any byte of it is sent.

A caller describes what it wants to send and to whom, and gets either a `Permit` or a `Denied`. The gate itself sends
nothing. Three invariants make its decisions binding:

  - Only the gate can construct a `Permit`, and the audited transport (`swarm.net.audited`) sends no frame without a
    permit that covers the frame's kind and recipient.
  - A decision on an update, a vote, scores or a metrics service is recorded before its permit is returned. If recording
    fails, the exception propagates, and the caller never gets the permit.
  - The gate fails closed. The trainer counts as not isolated, and no protection as active, until it is told otherwise.

A data set's *label* says how confidential it is, and a *protection* is secure aggregation or differential privacy. Data
*crosses a border* when it leaves the peer's region. An *aggregate* is a sum or mean of updates, a *candidate base* is
the model that a round proposes, and *figures* are metrics such as speed and loss.

The rules, in order:
  0. No update leaves if the data's `uses` do not include the Shared Base, or if the charter does not accept its
     licence. The same applies if the data demands an isolation level or a protection that is not in force. No update
     and no quality vote leaves once any of the data has been withdrawn.
  1. Nothing derived from `private` data leaves, unless its policy names a protection.
  2. An update does not leave if it contains a NaN or an infinity, or if a chunk exceeds the charter's norm bound.
  3. A single update crosses a border only if the charter's `min_contributors` is 1 and its data is `open`. Under that
     setting a sum may consist of one update, so data with another label may not enter any sum that could cross. An
     update that is masked among enough members (`swarm.reduce.secure`) is exempt, because no recipient can read it.
  4. An aggregate crosses a border only if it includes at least `min_contributors` members, or none, in which case it is
     all zeros. An aggregate that may not cross also avoids relays abroad, although a relay could not read it.
     The same holds for the inputs of a mean that a voter recomputes, where a single update counts as one member.
  5. A quality vote on a candidate base goes to the run's participants. It is withheld if the held-out data is not meant
     for evaluation, requires a protection, or is `private` and its owner allows no votes. A vote is one bit. Only for
     `open` data does it also report the change in loss, in per cent.
  6. Observers get commit records and published figures, and need a passport in members' runs. The figures omit the loss
     if the data is `private` or is trained on with differential privacy, and the held-out loss if it allows no scores.
  7. A metrics service outside the run gets this peer's own figures if the policy lists its address. They include the
     loss only for `open` data that requires no protection.
  8. The only raw data that leaves is the text of a corpus that the charter names. It goes to the run's participants.
  9. Scores go to members' peers and observers. None leaves if rule 6 withholds the loss, if data has been withdrawn, or
     if the trainer is less isolated than the policy demands. Each also needs its data sets' consent (`score_rules.py`).
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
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
from swarm.sovereignty.score_rules import ScoreRules, ScoreSource, ScoreTitle
from swarm.sovereignty.uses import Privacy, Use
from swarm.vector.grid import Grid, Readable, is_encodable
from swarm.vector.passes import largest_rms, largest_rms_async


@dataclass(frozen=True)
class ActivePolicy:
    """The part of a policy that applies to the data that this peer trains on."""

    digest: str
    """The policy's SHA-256 in hex (`Policy.digest`)."""
    restrictions: Restrictions
    """The combined restrictions of all the training data."""
    figures_to: frozenset[str] = frozenset()
    """The addresses of the metrics services outside the run that may receive this peer's figures."""
    score_rules: ScoreRules | None = field(default_factory=ScoreRules)
    """What the policy says about scores, or None if that is unknown, in which case none may leave."""


@dataclass(frozen=True)
class BorderRules:
    """The current charter's rules for whatever leaves a region or a peer."""

    min_contributors: int
    """The number of members that an aggregate must include before it may leave its region."""
    licences: Collection[str] = ()
    """The accepted licences. If this is empty, all licences are accepted."""


class Gate:
    """One peer's policy gate, which applies the restrictions on its data and the charter's border rules."""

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
        """Create the gate of a peer in `region`, whose strictest data has the given `label`.

        Args:
            min_contributors: The charter's border rule, which applies until `follow_charter` is called.
            policy: The restrictions on the training data. A peer that has no data yet omits it, and then the label
                alone decides.
            budget: The differential privacy budget. If there is one, every update needs the trainer's account of the
                privacy spent so far (a `Receipt`), which must be within it.
            on_decision: Called with each recorded decision, before anything is sent because of it.
            held_out: The restrictions on the data that candidate bases are scored on, if that is not the training data.
        """
        if policy is None:
            policy = ActivePolicy("", Restrictions(label=label, votes=label is not Label.PRIVATE))
        assert policy.restrictions.label is label, "the label must match the policy's"

        self._region = region
        self._label = label
        self._border_rules = partial(BorderRules, min_contributors)
        """Returns the charter's current rules. They are fixed until `follow_charter` replaces this function."""
        self._policy = policy
        self._budget = budget
        self._on_decision = on_decision
        self._held_out = held_out
        self._protections = frozenset[Privacy]()
        self._isolation = NONE
        self._withdrawal_objection: Callable[[], str] = lambda: ""
        self._measurement: tuple[Readable, float] | None = None
        """The update that `measure_update` has just measured, and the largest root mean square of its chunks."""
        self._last_denied_aggregate: Decision | None = None
        """Remembered so that a denied aggregate is recorded once a round, and not once for every chunk."""
        self._denied_scores: set[Denied] = set()
        """Remembered so that each reason for withholding scores is recorded once, and not in every round."""
        self._scores_round: int | None = None
        """The round of the last decision on scores, if that allowed any."""
        self.protocol_permit = self._make_permit("protocol", PROTOCOL_KINDS, peers=None)
        """The permanent permit for frames that carry neither an update nor a fresh aggregate."""

    def protect(self, by: Privacy) -> None:
        """Declare that a protection covers everything that leaves from now on.

        The gate cannot verify this, so the caller must know it to be true, for example from the charter's aggregation.
        """
        self._protections |= {by}

    def set_policy(self, policy: ActivePolicy) -> None:
        """Switch to another policy with the same label, after the run has given this peer more of the shared text."""
        assert policy.restrictions.label is self._label, "the run's text is always open"
        self._policy = policy

    def follow_charter(self, border: Callable[[], BorderRules]) -> None:
        """Read the charter's rules from `border` at each later decision, so that amendments take effect.

        The member's own policy is not affected.
        """
        self._border_rules = border

    def follow_withdrawals(self, objection: Callable[[], str]) -> None:
        """Ask `objection` before each later update and vote. It returns a reason if their data is withdrawn, or ""."""
        self._withdrawal_objection = objection

    @property
    def _min_contributors(self) -> int:
        return self._border_rules().min_contributors

    @property
    def _min_masking_members(self) -> int:
        """The number of members that must mask their updates together before the border rule is lifted.

        With two, either could subtract its own update from the sum. The sum must also have as many members as the
        charter demands of any aggregate.
        """
        return max(SECURE_MEMBERS, self._min_contributors)

    def set_isolation(self, level: str) -> None:
        """Set the trainer's isolation level, as its launcher reported it. Until then it counts as not isolated."""
        self._isolation = level

    async def measure_update(self, update_N: Readable, grid: Grid, rms: float | None = None) -> None:
        """Measure an update's norm for the check that follows immediately, without blocking the event loop.

        This is optional, because the check measures the update itself if necessary.

        Args:
            rms: The largest root mean square of any chunk, if the node already knows it from its last pass.
        """
        if rms is None:
            rms = await largest_rms_async(update_N, grid)
        self._measurement = (update_N, rms)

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
        """Decide whether this peer's own update may go to `recipients`, and record the decision (rules 0 to 3).

        Args:
            update_N: Exactly the float32 numbers that will be encoded, including the residual.
            max_rms: The limit on the root mean square of each chunk.
            recipients: The region of each peer that would receive a chunk.
            regions: All regions of the run. Even one that misses this round fetches its mean later.
            basis: The attempt that the update is for (`permit.basis_of`), which is recorded with the decision.
            receipt: The trainer's privacy accounting, if it trains with differential privacy.
            masked_among: The number of distinct members, including this one, whose updates are summed under masks. It
                is 0 if the owners can read the update.
        """
        denied = self._check_content(update_N, grid, max_rms, receipt)
        if denied is None and masked_among < self._min_masking_members:
            denied = self._check_border(recipients, regions)

        self._record("update", round_number, denied, basis)
        if denied is not None:
            return denied

        # A region in the permit also keeps the frames away from relays abroad.
        stays_in = self._region if self._min_contributors > 1 else ""
        return self._make_permit(f"update/{round_number}", frozenset({Kind.UPDATE}), frozenset(recipients), stays_in)

    def precheck_update(
        self, *, round_number: int, update_N: Readable, grid: Grid, max_rms: float, receipt: Receipt | None
    ) -> Denied | None:
        """Return the denial if this peer's update may go to no peer at all, or None if that depends on the recipients.

        A peer has to announce whether it contributes to a round before it knows the roster. Only a denial is recorded,
        and an update that passes still needs a permit from `check_update`, which describes the arguments.
        """
        denied = self._check_content(update_N, grid, max_rms, receipt)
        if denied is not None:
            self._record("update", round_number, denied)
        return denied

    def _check_content(self, update_N: Readable, grid: Grid, max_rms: float, receipt: Receipt | None) -> Denied | None:
        """Apply the rules that do not depend on the recipients (0 to 2), and return the first denial."""
        # A measurement serves one check only, because the same memory may hold another update later.
        measurement = self._measurement
        self._measurement = None

        denied = self._check_withdrawals() or self._check_privacy_budget(receipt)
        if denied is not None:
            return denied
        denied = self._check_restrictions()
        if denied is not None:
            return denied

        if measurement is not None:
            measured_N, rms = measurement
            if measured_N is update_N:
                return self._check_norm(update_N, grid, rms, max_rms)
        return self._check_norm(update_N, grid, largest_rms(update_N, grid), max_rms)

    def _check_withdrawals(self) -> Denied | None:
        """Deny if any of the data has been withdrawn."""
        objection = self._withdrawal_objection()
        return self._deny(Reason.DATA_WITHDRAWN, objection) if objection else None

    def _check_privacy_budget(self, receipt: Receipt | None) -> Denied | None:
        """Deny an update under differential privacy whose receipt is missing, wrong or over budget."""
        if self._budget is None:
            return None
        fault = check_receipt(receipt, self._budget)
        if fault is None:
            return None
        return self._deny(*fault)

    def _check_restrictions(self) -> Denied | None:
        """Deny an update if the data's uses, licences, isolation, protections or label forbid it (rules 0 and 1)."""
        restrictions = self._policy.restrictions
        if Use.SHARED_BASE not in restrictions.uses:
            allowed_uses = ", ".join(sorted(restrictions.uses)) or "nothing"
            return self._deny(Reason.PURPOSE_MISMATCH, f"the policy allows {allowed_uses}, not {Use.SHARED_BASE}")

        licence_fault = find_licence_fault(restrictions, self._border_rules().licences)
        if licence_fault is not None:
            return self._deny(Reason.LICENCE_NOT_ACCEPTED, licence_fault)

        denied = self._check_isolation(restrictions)
        if denied is not None:
            return denied

        protections = self._protections
        if self._budget is not None:
            # The update's receipt has already been checked against the budget.
            protections = protections | {Privacy.DP}
        missing = sorted(restrictions.privacy - protections)
        if missing:
            return self._deny(
                Reason.PRIVACY_MISSING, f"the policy demands {' and '.join(missing)}, which is not in force here"
            )

        # The policy itself must name the protection. One that merely happens to be active does not release private
        # data.
        if self._label is Label.PRIVATE and not restrictions.privacy:
            return self._deny(
                Reason.PRIVATE_DATA, "the data is labelled private and no privacy tier allows it to leave"
            )
        return None

    def _check_isolation(self, restrictions: Restrictions) -> Denied | None:
        """Deny if the trainer is less isolated than the data demands."""
        if is_enough(self._isolation, restrictions.isolation):
            return None
        return self._deny(
            Reason.ISOLATION_TOO_LOW,
            f'the policy demands isolation "{restrictions.isolation}", the trainer has reported "{self._isolation}"',
        )

    def _check_norm(self, update_N: Readable, grid: Grid, rms: float, max_rms: float) -> Denied | None:
        """Deny an update if `rms`, the largest root mean square of its chunks, is above the bound or NaN (rule 2)."""
        # A NaN fails every comparison, so the test must be for the good case.
        if rms <= max_rms:
            return None

        # An infinite norm does not prove that a number is out of range, because squares overflow much earlier.
        is_in_range = math.isfinite(rms) or all(
            is_encodable(update_N[grid.bounds(chunk)]) for chunk in range(grid.chunks)
        )
        if not is_in_range:
            return self._deny(
                Reason.OUT_OF_RANGE, "the update holds a NaN, an infinity or a number above 2**100: did it diverge?"
            )
        return self._deny(
            Reason.NORM_BOUND,
            f"a chunk of the update has a root mean square of {rms:.3g}, the charter allows {max_rms:g} "
            "(reduce.max_rms): did it diverge?",
        )

    def _check_border(self, recipients: Mapping[PeerId, str], regions: Collection[str]) -> Denied | None:
        """Deny a readable single update that could leave its region against the charter or its label (rule 3)."""
        recipient_regions = sorted(set(recipients.values()) - {self._region})
        if recipient_regions and self._min_contributors > 1:
            return self._deny(
                Reason.SINGLE_UPDATE_WOULD_CROSS,
                f"single updates may not leave region {self._region} (min_contributors = {self._min_contributors}), "
                f"and this round's members are also in {', '.join(recipient_regions)}",
            )

        # Local recipients are not enough if `min_contributors` is 1. An owner may then forward a sum that consists of
        # this update alone, so every region of the run counts as a recipient.
        other_regions = sorted(set(regions) - {self._region})
        if other_regions and self._min_contributors == 1 and self._label is not Label.OPEN:
            return self._deny(
                Reason.LABEL_FORBIDS_CROSSING,
                f"the data is labelled {self._label}, so its single update may not leave region {self._region}; under "
                "min_contributors = 1 a sum of one may, and the run also has members in "
                f"{', '.join(other_regions)}",
            )
        return None

    def withhold(self, code: Reason, reason: str, *, round_number: int) -> Denied:
        """Record that an update is withheld for a reason that the round found before it asked the gate."""
        denied = self._deny(code, reason)
        self._record("update", round_number, denied)
        return denied

    def check_aggregate(
        self, *, members: int, recipient: PeerId, recipient_region: str, round_number: int = 0
    ) -> Permit | Denied:
        """Decide whether an aggregate of `members` distinct members may go to one peer (rule 4).

        Only a denial is recorded, because the ledger entry of every permitted frame names its permit anyway.
        """
        kinds = frozenset({Kind.RESULT, Kind.SUM})
        return self._check_members("aggregate", kinds, members, recipient, recipient_region, round_number)

    def check_inputs(
        self, *, members: int, recipient: PeerId, recipient_region: str, round_number: int
    ) -> Permit | Denied:
        """Decide whether a mean's inputs, the smallest of which has `members` members, may go to a voter (rule 4)."""
        kinds = frozenset({Kind.FORWARDED})
        return self._check_members("forwarded", kinds, members, recipient, recipient_region, round_number)

    def _check_members(
        self,
        name: str,
        kinds: frozenset[Kind],
        members: int,
        recipient: PeerId,
        recipient_region: str,
        round_number: int,
    ) -> Permit | Denied:
        # An aggregate without any member is all zeros, so it reveals nothing.
        is_too_small = 0 < members < self._min_contributors
        if is_too_small and recipient_region != self._region:
            denied = self._deny(
                Reason.AGGREGATE_TOO_SMALL,
                f"an aggregate of {members} members may not leave region {self._region} "
                f"(min_contributors = {self._min_contributors})",
            )
            self._record("aggregate", round_number, denied)
            return denied

        stays_in = self._region if is_too_small else ""
        return self._make_permit(f"{name}/{members}", kinds, frozenset({recipient}), stays_in)

    def check_verdict(self, *, round_number: int) -> Permit | Denied:
        """Decide whether this peer's quality vote may go to the round's peers, and record the decision (rule 5).

        `may_report_loss_change` tells whether the vote may contain more than one bit.
        """
        denied = self._check_withdrawals() or self._check_held_out_data()
        allowed = Reason.ALLOWED if self.may_report_loss_change else Reason.VERDICT_ONLY
        self._record("verdict", round_number, denied, allowed=allowed)
        if denied is not None:
            return denied
        return self._make_permit(f"verdict/{round_number}", frozenset({Kind.VERDICT}), peers=None)

    def _check_held_out_data(self) -> Denied | None:
        """Deny a quality vote if the data that it was scored on allows none."""
        restrictions = self._held_out_restrictions
        if Use.EVALUATION not in restrictions.uses:
            allowed_uses = ", ".join(sorted(restrictions.uses))
            return self._deny(Reason.PURPOSE_MISMATCH, f"the policy allows {allowed_uses}, not {Use.EVALUATION}")
        # Masks and noise are applied to updates only, so no vote can have the protection that such data requires.
        if restrictions.privacy:
            protections = " and ".join(sorted(restrictions.privacy))
            return self._deny(Reason.PRIVACY_MISSING, f"no vote is under {protections}, as its data must be")
        if not restrictions.votes:
            return self._deny(
                Reason.PRIVATE_DATA, "the data it was scored on is private, and its policy lets no vote out (votes)"
            )
        return self._check_isolation(restrictions)

    @property
    def may_report_loss_change(self) -> bool:
        """Whether a quality vote may report by how much the loss on the held-out data has changed."""
        restrictions = self._held_out_restrictions
        return restrictions.label is Label.OPEN and not restrictions.privacy

    @property
    def _held_out_restrictions(self) -> Restrictions:
        """The restrictions on the data that this peer scores candidate bases on, by default its training data."""
        if self._held_out is not None:
            return self._held_out
        restrictions = self._policy.restrictions
        if self._budget is None:
            return restrictions
        return replace(restrictions, privacy=restrictions.privacy | {Privacy.DP})

    def check_observation(self, *, recipient: PeerId, is_admitted: bool, admission: str) -> Permit | Denied:
        """Decide whether commit records and this peer's published figures may go to an observer (rule 6)."""
        if admission == "member" and not is_admitted:
            return self._deny(
                Reason.NOT_ADMITTED, "this run shows its records and figures to holders of a passport only"
            )
        return self._make_permit("observation", frozenset({Kind.OBSERVED}), frozenset({recipient}))

    def check_corpus(
        self, *, corpus: str, shared: Collection[str], recipient: PeerId, is_text: bool = True
    ) -> Permit | Denied:
        """Decide whether pieces of a corpus or of model files may go to a participant (rule 8).

        Args:
            corpus: The digest of the corpus.
            shared: The digests of the corpora that the current charter names.
            is_text: False for model files, which travel like a corpus but have their own kind in the ledger.
        """
        if corpus not in shared:
            return self._deny(Reason.NOT_SHARED, "this run's charter names no such corpus")

        kind = Kind.CORPUS if is_text else Kind.MODEL_FILES
        suffix = permits.SHARDS_PERMIT if is_text else ""
        return self._make_permit(f"{kind}/{corpus[:16]}{suffix}", frozenset({kind}), frozenset({recipient}))

    def permit_spot_check(self, checker: PeerId) -> Permit:
        """Return a permit to send sampled chunks of other peers' updates to the checker of a spot check.

        Nothing needs checking: those peers have named the run's open text as their source, and such a run has only one
        region.
        """
        return self._make_permit("audit", frozenset({Kind.AUDITED}), frozenset({checker}))

    def check_figures(self, *, address: str) -> Permit | Denied:
        """Decide whether this peer's figures may go to an outside metrics service, and record the decision (rule 7)."""
        denied = None
        if address not in self._policy.figures_to:
            services = ", ".join(sorted(self._policy.figures_to)) or "none"
            denied = self._deny(
                Reason.SERVICE_NOT_NAMED, f"no figures may go to {address}: the policy's figures_to names {services}"
            )

        self._record("figures", round_number=0, denied=denied)
        if denied is not None:
            return denied
        return self._make_permit(f"figures/{address}", frozenset({Kind.FIGURES}), frozenset({address}))

    @property
    def may_export_loss(self) -> bool:
        """Whether the figures for a service outside the run may include the training loss."""
        restrictions = self._policy.restrictions
        return restrictions.label is Label.OPEN and not restrictions.privacy and self._budget is None

    @property
    def may_publish_loss(self) -> bool:
        """Whether this peer may publish its training loss within the run.

        The loss is derived from the data, and the privacy budget does not account for it.
        """
        return self._label is not Label.PRIVATE and self._budget is None

    @property
    def may_publish_held_out_loss(self) -> bool:
        """Whether the figures for observers may include the held-out loss, which the owner can forbid as a score."""
        rules = self._policy.score_rules
        if rules is None or rules.forbids_held_out_loss:
            return False
        return self.may_publish_loss and not self.has_withdrawn_data

    @property
    def has_withdrawn_data(self) -> bool:
        """Whether any of the data in use has been withdrawn."""
        return self._check_withdrawals() is not None

    def check_scores(self, sources: Sequence[ScoreSource], *, round_number: int) -> list[ScoreTitle | Denied]:
        """Decide for each score whether it may go to the other members, and record the decisions (rule 9)."""
        self._scores_round = None
        answers = [self._check_score(source) for source in sources]
        for answer in answers:
            if isinstance(answer, Denied) and answer not in self._denied_scores:
                self._record("scores", round_number, answer)
                self._denied_scores.add(answer)
        if any(isinstance(answer, ScoreTitle) for answer in answers):
            self._record("scores", round_number, denied=None)
            self._scores_round = round_number
        return answers

    def _check_score(self, source: ScoreSource) -> ScoreTitle | Denied:
        restrictions = self._policy.restrictions
        # These two hold even for a score of other data, because only the trainer says what it has measured.
        if self._label is Label.PRIVATE:
            return self._deny(Reason.PRIVATE_DATA, "this peer trains on private data")
        if self._budget is not None or Privacy.DP in restrictions.privacy:
            return self._deny(Reason.PRIVACY_MISSING, "this peer's differential privacy budget covers no score")

        denied = self._check_withdrawals() or self._check_isolation(restrictions)
        if denied is not None:
            return denied
        if self._policy.score_rules is None:
            advice = "the policy's copy in STATE/policies is damaged: delete it, and restart the peer"
            return self._deny(Reason.UNREADABLE, advice)
        answer = self._policy.score_rules.check(source)
        return self._deny(answer.code, answer.reason) if isinstance(answer, Denied) else answer

    def permit_own_scores(self, recipient: PeerId) -> Permit:
        """Return a permit to send the scores that `check_scores` has last allowed to a member's peer or observer."""
        assert self._scores_round is not None, "the gate has allowed no scores"
        return self._make_permit(f"scores/{self._scores_round}", frozenset({Kind.SCORES}), frozenset({recipient}))

    def permit_passed_scores(self, recipient: PeerId) -> Permit:
        """Return a permit to pass on other peers' scores, which their own gates have released to all members."""
        return self._make_permit("passed-scores", frozenset({Kind.PASSED_SCORES}), frozenset({recipient}))

    def _deny(self, code: Reason, reason: str) -> Denied:
        return Denied(code, reason, self._policy.digest)

    def _record(
        self, subject: str, round_number: int, denied: Denied | None, basis: str = "", allowed: Reason = Reason.ALLOWED
    ) -> None:
        """Pass a decision to `on_decision`. `allowed` is the reason code to record if nothing was denied."""
        decision = Decision(
            verdict="permit", subject=subject, round=round_number, code=allowed, policy=self._policy.digest, basis=basis
        )
        if denied is not None:
            decision = replace(decision, verdict="denied", code=denied.code, reason=denied.reason)

        if self._on_decision is None or decision == self._last_denied_aggregate:
            return
        if subject == "aggregate":
            self._last_denied_aggregate = decision
        self._on_decision(decision)

    @staticmethod
    def _make_permit(id: str, kinds: frozenset[Kind], peers: frozenset[str] | None, region: str = "") -> Permit:
        """Create a permit for these kinds of frame.

        Args:
            peers: The allowed recipients, or None for any.
            region: The region that the frames must stay in, even on relays, or "" if they may leave it.
        """
        return Permit(permits._GATE_TOKEN, id, kinds, peers, region)  # pyright: ignore[reportPrivateUsage]


def find_licence_fault(restrictions: Restrictions, accepted: Collection[str]) -> str | None:
    """Return why a run that accepts only certain licences may not train on this data, or None if it may."""
    if not accepted:
        return None

    rejected = ["no licence"]
    if restrictions.licences:
        rejected = unaccepted_licences(restrictions.licences, accepted)
    if not rejected:
        return None
    return f"the data is under {' and '.join(rejected)}, and this run's charter accepts {', '.join(sorted(accepted))}"
