"""Says in words and figures what an amendment changes. Pure."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, cast

import msgspec

from swarm.charter.amendment import MAX_REASON_CHARACTERS
from swarm.charter.manifest import Charter, Corpus


@dataclass(frozen=True)
class Change:
    """One key of a charter, such as `training.inner_lr`, with its two values."""

    key: str
    old: Any
    new: Any

    @property
    def text(self) -> str:
        return f"{self.key}: {_shown(self.key, self.old)} -> {_shown(self.key, self.new)}"


def changes(before: Charter, after: Charter) -> list[Change]:
    """Every key that differs, so that a signer sees all that an amendment does."""
    return _changes("", before, after)


def as_reason(found: list[Change]) -> str:
    """The changes as an amendment's reason, which every peer shows."""
    return "; ".join(change.text for change in found)[:MAX_REASON_CHARACTERS]


def _changes(key: str, old: object, new: object) -> list[Change]:
    if old == new:
        return []
    if not isinstance(old, msgspec.Struct) or type(old) is not type(new):
        return [Change(key, old, new)]
    below = ((f"{key}.{name}".lstrip("."), getattr(old, name), getattr(new, name)) for name in old.__struct_fields__)
    return [change for each in below for change in _changes(*each)]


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
