"""Decides whether work on data may begin at all, before anything is read or sent.

The caller enforces the answer, so a peer that is refused stops and shows the reason. The gate still checks every update
later. The rules, in order:

  1. The data's `uses` must include the purpose of the work.
  2. If the charter lists licences, the data may be under those only.
  3. Sovereign and private data may be used only in their own jurisdiction, so data from two jurisdictions cannot be
     used together anywhere.
  4. A run in `gradient` mode takes only open data, because it may reveal single steps. So does a run with the quorum
     `available`, in which any part of the swarm may continue alone.
  5. To train the Shared Base, the run and this machine must provide every protection that the policy demands, such as
     secure aggregation or differential privacy.
"""

from collections.abc import Set
from dataclasses import dataclass
from functools import partial

from swarm.charter.manifest import Charter, SecureSum
from swarm.sovereignty.gate import ActivePolicy, find_licence_fault
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Denied
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use


@dataclass(frozen=True)
class WorkRequest:
    """Planned work on data: its purpose, place and run."""

    use: Use
    jurisdiction: str
    charter: Charter | None = None
    """The charter of the run, or None for work whose results stay with the owner."""
    protections: Set[Privacy] = frozenset()
    """The protections that the run and the machine can provide."""


def check_dispatch(policy: ActivePolicy, request: WorkRequest) -> Denied | None:
    """Return the denial from the first rule that forbids the work, or None if it may begin."""
    restrictions = policy.restrictions
    charter = request.charter
    deny = partial(Denied, policy=policy.digest)

    if request.use not in restrictions.uses:
        allowed = ", ".join(sorted(restrictions.uses)) or "no use that all of it allows"
        return deny(Reason.PURPOSE_MISMATCH, f"the data may be used for {allowed}, not for {request.use}")

    if charter is not None:
        licence_fault = find_licence_fault(restrictions, charter.data.licences)
        if licence_fault is not None:
            return deny(Reason.LICENCE_NOT_ACCEPTED, licence_fault)

    if not restrictions.may_be_used_in(request.jurisdiction):
        homes = " and of ".join(sorted(restrictions.residency or ())) or "different jurisdictions"
        reason = f"{restrictions.label} data of {homes} may not be used by a peer in {request.jurisdiction}"
        return deny(Reason.OUTSIDE_RESIDENCY, reason)

    if charter is not None and restrictions.label is not Label.OPEN:
        effect = f"so it takes open data only, and this peer's is {restrictions.label}"
        if charter.quorum.kind == "available":
            return deny(Reason.NEEDS_OPEN_DATA, f"any part of this run may continue alone (quorum available), {effect}")
        if charter.training.mode == "gradient":
            return deny(Reason.NEEDS_OPEN_DATA, f"this run averages gradients (training.mode gradient), {effect}")

    missing = sorted(restrictions.privacy - request.protections)
    if missing and request.use is Use.SHARED_BASE:
        reason = f"the policy demands {' and '.join(missing)}, which this run and this machine do not give"
        return deny(Reason.PRIVACY_MISSING, reason)
    return None


def protections_of(charter: Charter) -> frozenset[Privacy]:
    """Return the protections that a run provides for every update."""
    if isinstance(charter.aggregation, SecureSum):
        return frozenset({Privacy.SECAGG})
    return frozenset()
