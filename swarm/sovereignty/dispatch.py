"""Decides whether work on data may begin, by its purpose, place and run. Asked before anything is read or sent.

The caller enforces the answer: a peer that is refused stops with the reason. The gate judges every update later. Rules,
in order:

  1. the data's `uses` name the purpose;
  2. if the charter names licences, the data is under these and no others;
  3. sovereign and private data are worked on in their own jurisdiction only, and data of two jurisdictions together
     nowhere;
  4. a run in `gradient` mode, which may show single steps, takes only open data. So does a run with quorum `available`,
     in which any part of the swarm may go on alone;
  5. for the Shared Base, this run and this machine can give every protection that the policy demands.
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
    """The charter of the run; None for work that stays with the owner."""
    protections: Set[Privacy] = frozenset()
    """Protections that the run and the machine can give."""


def check_dispatch(policy: ActivePolicy, request: WorkRequest) -> Denied | None:
    """The refusal by the first rule that forbids the work; None if it may begin."""
    bound, deny = policy.restrictions, partial(Denied, policy=policy.digest)
    if request.use not in bound.uses:
        allowed = ", ".join(sorted(bound.uses)) or "no use that all of it allows"
        return deny(Reason.PURPOSE_MISMATCH, f"the data may be used for {allowed}, not for {request.use}")
    refused = None if request.charter is None else find_licence_fault(bound, request.charter.data.licences)
    if refused is not None:
        return deny(Reason.LICENCE_NOT_ACCEPTED, refused)
    if not bound.may_be_used_in(request.jurisdiction):
        homes = " and of ".join(sorted(bound.residency or ())) or "different jurisdictions"
        reason = f"{bound.label} data of {homes} may not be used by a peer in {request.jurisdiction}"
        return deny(Reason.OUTSIDE_RESIDENCY, reason)
    if request.charter is not None and bound.label is not Label.OPEN:
        effect = f"so it takes open data only, and this peer's is {bound.label}"
        if request.charter.quorum.kind == "available":
            return deny(Reason.NEEDS_OPEN_DATA, f"in this run whoever is there goes on (quorum available), {effect}")
        if request.charter.training.mode == "gradient":
            return deny(Reason.NEEDS_OPEN_DATA, f"this run averages gradients (training.mode gradient), {effect}")
    missing = sorted(bound.privacy - request.protections)
    if missing and request.use is Use.SHARED_BASE:
        reason = f"the policy demands {' and '.join(missing)}, which this run and this machine do not give"
        return deny(Reason.PRIVACY_MISSING, reason)
    return None


def protections_of(charter: Charter) -> frozenset[Privacy]:
    """Protections that a run gives to every update."""
    return frozenset({Privacy.SECAGG}) if isinstance(charter.aggregation, SecureSum) else frozenset()
