"""Amendments, with which the members change a run's charter, and the limits on what they may change.

Each amendment begins a new *epoch* of the run's rules, and is signed by the members of the previous one. It contains
the complete new charter, the digest of the previous epoch, and the round from which it applies. The run keeps its id.
`swarm.charter.epochs` determines which amendments are in force.

An amendment may change the keys in `MAY_CHANGE`. These include the members and their rules, the inner learning rate and
its decay, the length of a round, the faults that the run tolerates, and its end. It may add regions, but not change an
existing one, because peers' individual updates travel freely within it. It may raise `needs`, so that a run can adopt
the fields of a newer release. Secure sums may change their range and adopt groups. From then on, the groups never
shrink, because a smaller sum hides each update less well.

Everything else is fixed, so that earlier training stays valid: the model and its initial weights, the other training
rules, the outer optimizer, the layout of chunks, whether and among whom updates are masked, the founders, and the
voters of the first round (`genesis`).

No amendment affects a member's own policy file, which the gate enforces, and a member needs no amendment to leave.
"""

import hashlib
from dataclasses import dataclass
from typing import Any

import msgspec

from swarm.charter.cosigning import Signature
from swarm.charter.documents import canonical
from swarm.charter.manifest import Charter, Mean, SecureSum
from swarm.charter.needs import check_readable
from swarm.charter.rules import check_charter
from swarm.charter.signing import content_of
from swarm.compat.charters import check_needs_change, min_release
from swarm.errors import CharterError
from swarm.versioning import serialization

AMENDMENT_DOMAIN = "amendment"
MAX_EPOCH = 10_000
MAX_FROM_ROUND = 2**40
MAX_REASON_CHARACTERS = 500
_DIGEST_CHARACTERS = 64
MAY_CHANGE: dict[str, tuple[str, ...]] = {
    "needs": (),
    "run": ("expires", "final_rounds", "scoring_seconds", "description", "contact", "install_from", "page"),
    "training": ("round_seconds", "min_round_tokens", "min_round_steps", "inner_lr", "waits"),
    "lr_decay": (),
    "reduce": ("min_contributors", "single_update_may_cross", "max_rms", "verified"),
    "aggregation": ("checked", "group_size", "kappa", "floor_steps", "peers_per_member"),
    "weights": ("policy", "cap_percent", "audited", "bounded_claims", "round_tokens"),
    "deadlines": ("floor_s", "ceiling_s", "mad_factor", "slowest_bps", "fastest_bps"),
    "quorum": ("island", "faults"),
    "admission": ("kind", "volunteers"),
    "regions": (),
    "members": (),
    "data": (),
    "governance": (),
    "quality": (),
}
"""The keys that may change in each table, where an empty tuple means all of them. Tables that are missing are fixed."""


class Amendment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The payload that members sign."""

    run_id: str
    """The id of the run, which is that of its founding charter in every epoch."""
    epoch: int
    """The number of the new epoch, which is 1 for the first amendment."""
    previous: str
    """The digest of the previous amendment in hex, or the run id for the first one."""
    from_round: int
    """The first round that the amendment may govern."""
    charter: Charter
    """The whole new charter."""
    reason: str


class SignedAmendment(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="amendment"
):
    """An amendment with its signatures. Nothing in it can be trusted until `swarm.charter.epochs` has verified it."""

    amendment: Amendment
    signatures: tuple[Signature, ...] = ()


def amendment_bytes(amendment: Amendment) -> bytes:
    """Return the canonical JSON (RFC 8785) that is signed, or raise `CharterError` if a number has no exact form."""
    return canonical(content_of_amendment(amendment), "amendment")


def content_of_amendment(amendment: Amendment) -> dict[str, Any]:
    """Return an amendment as the dicts and lists that are signed and written."""
    return serialization.to_builtins(amendment) | {"charter": content_of(amendment.charter)}


def amendment_digest(amendment: Amendment) -> str:
    """Return the SHA-256 of an amendment without its signatures, in hex. Rosters and the next epoch refer to it."""
    return hashlib.sha256(amendment_bytes(amendment)).hexdigest()


def check_amendment(amendment: Amendment, before: Charter) -> None:
    """Check an amendment's contents against the previous epoch's charter, without looking at its signatures.

    Raises:
        CharterError: A rule is broken. The message describes the first one in a sentence.
    """
    charter = amendment.charter
    check_readable(charter.needs)
    check_needs_change(before, charter)
    # The genesis table may name members who have left since, which does not make a later charter invalid.
    genesis = msgspec.structs.replace(charter.genesis, members=())
    check_charter(msgspec.structs.replace(charter, genesis=genesis, needs=min_release(charter)))

    if not 1 <= amendment.epoch <= MAX_EPOCH:
        raise CharterError(f"the amendment's epoch is {amendment.epoch}, expected 1 to {MAX_EPOCH}")
    if not 1 <= amendment.from_round <= MAX_FROM_ROUND:
        raise CharterError(f"the amendment counts from round {amendment.from_round}, expected 1 to {MAX_FROM_ROUND}")
    if len(amendment.previous) != _DIGEST_CHARACTERS:
        raise CharterError("the amendment does not name the epoch before by its digest")
    check_reason(amendment.reason)
    _check_changes(before, charter)


def _check_changes(old: Charter, new: Charter) -> None:
    """Raise `CharterError` if the new charter changes anything that must stay fixed."""
    # Single updates travel within a region, and its members joined knowing which countries that includes.
    new_regions = {region.name: set(region.jurisdictions) for region in new.regions}
    for region in old.regions:
        if new_regions.get(region.name) != set(region.jurisdictions):
            raise CharterError(
                f"the amendment changes what belongs to region {region.name}, inside which single updates travel: "
                "add another region for it"
            )
    stops_waiting_for_secure_sums = not new.training.waits and not isinstance(new.aggregation, Mean)
    if old.training.waits != new.training.waits and not stops_waiting_for_secure_sums:
        raise CharterError(
            "an amendment can change training.waits only to false, and only with secure sums: found another run for it"
        )
    if old.governance.ordered_log and not new.governance.ordered_log:
        raise CharterError("an amendment cannot turn governance.ordered_log off: keep it true")
    if bool(old.training.round_seconds) != bool(new.training.round_seconds):
        raise CharterError("an amendment cannot change training.round_seconds from or to 0: found another run for it")
    if _is_checked(old) != _is_checked(new) and not new.reduce.verified:
        raise CharterError("an amendment can change aggregation.checked only to replace it: set reduce.verified = true")
    if isinstance(new.aggregation, SecureSum) and new.aggregation.group_size < _group_size(old):
        raise CharterError(f"an amendment can only raise aggregation.group_size: keep it at {_group_size(old)}")
    if old.peers_per_member and not new.peers_per_member:
        raise CharterError("an amendment cannot set aggregation.peers_per_member back to 0: keep it at 1 or more")

    forbidden: list[str] = []
    for change in changes(old, new):
        part = _fixed_part(change.key)
        if part and part not in forbidden:
            forbidden.append(part)
    if forbidden:
        raise CharterError(
            f"the amendment changes {', '.join(forbidden)}, and that is the same in every epoch of a run: "
            "found another run for it"
        )


def _is_checked(charter: Charter) -> bool:
    return isinstance(charter.aggregation, Mean) and charter.aggregation.checked


def _group_size(charter: Charter) -> int:
    return charter.aggregation.group_size if isinstance(charter.aggregation, SecureSum) else 0


def check_reason(reason: str) -> None:
    """Raise `CharterError` if the explanation in a signed document is missing, too long or not printable."""
    if not 1 <= len(reason) <= MAX_REASON_CHARACTERS or not reason.isprintable():
        raise CharterError(f"the reason must be a sentence of 1 to {MAX_REASON_CHARACTERS} printable characters")


def _fixed_part(key: str) -> str:
    """Return the fixed `table` or `table.key` to which a dotted key belongs, or an empty string if it may change."""
    table, *subkeys = key.split(".")
    if table not in MAY_CHANGE:
        return table
    changeable = MAY_CHANGE[table]
    if not changeable:
        return ""
    if not subkeys:
        return table  # The table is now of another kind.
    if subkeys[0] in changeable:
        return ""
    return f"{table}.{subkeys[0]}"


@dataclass(frozen=True)
class Change:
    """One key of a charter, such as `training.inner_lr`, with its old and new values."""

    key: str
    old: Any
    new: Any


def changes(old: object, new: object, key: str = "") -> list[Change]:
    """Return every difference between two charters, or between their values at `key`, for a signer to review."""
    if old == new:
        return []
    if not isinstance(old, msgspec.Struct) or type(old) is not type(new):
        return [Change(key, old, new)]

    differences: list[Change] = []
    for name in old.__struct_fields__:
        subkey = f"{key}.{name}" if key else name
        differences += changes(getattr(old, name), getattr(new, name), subkey)
    return differences
