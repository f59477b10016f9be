"""Makes and reads amendments: a new epoch of a run's rules, signed by the members in force in the epoch before.

An amendment holds the complete new charter, the digest of the epoch that it follows, and the round from which it
counts. The run keeps its id. This file also says what an amendment may change; `swarm.charter.epochs` says which
amendments are in force.

An amendment changes the members and their rules (`MAY_CHANGE`). It may add regions, but not change an existing one,
since single updates travel inside it. It may set the inner learning rate and its decay, the seconds of a round, and
the run's last rounds.

Everything else is fixed, so that earlier training stays valid: the model and its state 0, other training rules, the
outer rule, the layout of chunks on wire and disk, how updates are summed and kept private, founders and genesis.

The gate judges by a member's own policy file, which no amendment changes. A member needs no amendment to leave.
"""

import hashlib
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, cast

import msgspec

from swarm.charter.cosigning import Signature
from swarm.charter.documents import canonical
from swarm.charter.manifest import Charter, Corpus
from swarm.charter.needs import check_readable
from swarm.charter.rules import check_charter
from swarm.charter.signing import content_of
from swarm.compat.charters import min_release
from swarm.errors import CharterError
from swarm.versioning import serialization

AMENDMENT_DOMAIN = "amendment"
MAX_EPOCH = 10_000
MAX_FROM_ROUND = 2**40
MAX_REASON_CHARACTERS = 500
_DIGEST_HEX = 64
MAY_CHANGE: dict[str, tuple[str, ...]] = {
    "run": ("expires", "final_rounds", "scoring_seconds", "description", "contact", "install_from"),
    "training": ("round_seconds", "inner_lr"),
    "lr_decay": (),
    "reduce": ("min_contributors", "single_update_may_cross", "max_rms"),
    "weights": ("policy", "cap_percent", "audited"),
    "deadlines": ("floor_s", "ceiling_s", "mad_factor", "slowest_bps", "fastest_bps"),
    "quorum": ("island",),
    "admission": ("kind",),
    "regions": (),
    "members": (),
    "data": (),
    "governance": (),
    "quality": (),
}
"""For each table, the keys that may change; all of them if none is named. Tables that are not listed are fixed."""


class Amendment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The payload that members sign."""

    run_id: str
    """The genesis charter's id, in every epoch."""
    epoch: int
    """1 for the first amendment."""
    previous: str
    """Hex digest of the amendment before; the run id in epoch 1."""
    from_round: int
    """The first round that the amendment may govern."""
    charter: Charter
    """The whole new charter."""
    reason: str


class SignedAmendment(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="amendment"
):
    """An envelope. Trust nothing in it before `swarm.charter.epochs` has judged it."""

    amendment: Amendment
    signatures: tuple[Signature, ...] = ()


def amendment_bytes(amendment: Amendment) -> bytes:
    """The signed bytes: canonical JSON (RFC 8785). Raises CharterError for a number that JSON cannot hold exactly."""
    return canonical(content_of_amendment(amendment), "amendment")


def content_of_amendment(amendment: Amendment) -> dict[str, Any]:
    """The payload as dicts and lists, as it is signed and written."""
    return serialization.to_builtins(amendment) | {"charter": content_of(amendment.charter)}


def amendment_digest(amendment: Amendment) -> str:
    """Hex SHA-256 of the payload, without signatures. The next epoch and rosters name the epoch by it."""
    return hashlib.sha256(amendment_bytes(amendment)).hexdigest()


def check_amendment(amendment: Amendment, before: Charter) -> None:
    """Judges the payload alone, against the charter of the epoch before.

    Raises:
        CharterError: one sentence with the first rule that is broken.
    """
    check_readable(amendment.charter.needs)
    # Genesis may name members that have left since: that does not make a later charter wrong.
    genesis = msgspec.structs.replace(amendment.charter.genesis, members=())
    check_charter(msgspec.structs.replace(amendment.charter, genesis=genesis, needs=min_release(amendment.charter)))
    if not 1 <= amendment.epoch <= MAX_EPOCH:
        raise CharterError(f"the amendment's epoch is {amendment.epoch}, expected 1 to {MAX_EPOCH}")
    if not 1 <= amendment.from_round <= MAX_FROM_ROUND:
        raise CharterError(f"the amendment counts from round {amendment.from_round}, expected 1 to {MAX_FROM_ROUND}")
    if len(amendment.previous) != _DIGEST_HEX:
        raise CharterError("the amendment does not name the epoch before by its digest")
    check_reason(amendment.reason)
    # Regions may be added, but not changed: single updates travel inside one, and members joined under that rule.
    now = {region.name: set(region.jurisdictions) for region in amendment.charter.regions}
    for region in before.regions:
        if now.get(region.name) != set(region.jurisdictions):
            raise CharterError(
                f"the amendment changes what belongs to region {region.name}, inside which single updates travel: "
                "add another region for it"
            )
    if bool(before.training.round_seconds) != bool(amendment.charter.training.round_seconds):
        raise CharterError("an amendment cannot change training.round_seconds from or to 0: found another run for it")
    if changed := dict.fromkeys(filter(None, (_fixed_part(each.key) for each in changes(before, amendment.charter)))):
        raise CharterError(
            f"the amendment changes {', '.join(changed)}, and that is the same in every epoch of a run: "
            "found another run for it"
        )


def check_reason(reason: str) -> None:
    """Checks the reason given to people. Raises CharterError if it is missing, too long, or not printable."""
    if not 1 <= len(reason) <= MAX_REASON_CHARACTERS or not reason.isprintable():
        raise CharterError(f"the reason must be a sentence of 1 to {MAX_REASON_CHARACTERS} printable characters")


def _fixed_part(key: str) -> str:
    """The fixed `table` or `table.key` that a changed key lies in; empty if it may change."""
    table, *below = key.split(".")
    if (keys := MAY_CHANGE.get(table)) is None:
        return table
    return f"{table}.{below[0]}" if keys and below[0] not in keys else ""


@dataclass(frozen=True)
class Change:
    """One key of a charter, such as `training.inner_lr`, with its two values."""

    key: str
    old: Any
    new: Any

    @property
    def text(self) -> str:
        return f"{self.key}: {_shown(self.key, self.old)} -> {_shown(self.key, self.new)}"


def changes(old: object, new: object, key: str = "") -> list[Change]:
    """Every key that differs between two charters, so that a signer sees all that an amendment does."""
    if old == new:
        return []
    if not isinstance(old, msgspec.Struct) or type(old) is not type(new):
        return [Change(key, old, new)]
    below = ((getattr(old, name), getattr(new, name), f"{key}.{name}".lstrip(".")) for name in old.__struct_fields__)
    return [change for each in below for change in changes(*each)]


def format_reason(found: list[Change]) -> str:
    """The changes as an amendment's reason, which every peer shows."""
    return "; ".join(change.text for change in found)[:MAX_REASON_CHARACTERS]


def _shown(key: str, value: object) -> str:
    if key == "run.expires" and isinstance(value, int):
        return f"{datetime.fromtimestamp(value, UTC):%Y-%m-%d %H:%M} UTC"
    match value:
        case Corpus():
            share = f", {value.share:.1%}" if value.share else ""
            return f"{value.name} ({value.tokens:,} tokens, {' AND '.join(value.licences)}{share})"
        case tuple():
            return ", ".join(_shown(key, each) for each in cast(tuple[object, ...], value)) or "none"
        case bool() | str():
            return str(value)
        case int():
            return f"{value:,}"
        case float():
            return f"{value:g}"
        case _:
            return msgspec.json.encode(value).decode()
