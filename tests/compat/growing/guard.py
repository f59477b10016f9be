"""Compares types with those of a release. `find_incompatibilities` names every field whose change is not backward compatible."""

from tests.compat.growing.catalogue import Field

Types = dict[str, dict[str, Field]]
"""Fields by type, as `catalogue` gives them."""
_KEEP = "documents and peers of that release depend on it. Put it back, and add a new field for the new meaning"


def find_incompatibilities(released: Types, now: Types) -> list[str]:
    """Return one message for each incompatible change, or nothing if every type has only grown."""
    found: list[str] = []
    for name, fields in released.items():
        if name not in now:
            found.append(f"{name} is gone: if it has moved, give it its new name in swarm/versioning/releases.json")
            continue
        for field, before in fields.items():
            found += _changed(f"{name}.{field}", before, now[name].get(field))
        for field in now[name].keys() - fields.keys():
            if "default" not in now[name][field]:
                found.append(
                    f"{name}.{field} is new and has no default: give it one that means what peers do without the field"
                )
    return found


def _changed(name: str, before: Field, after: Field | None) -> list[str]:
    if after is None:
        return [f"{name} was released and is gone: {_KEEP}"]
    found: list[str] = []
    if before["type"] != after["type"] and not set(_kinds(before)) <= set(_kinds(after)):
        found.append(f"{name} was released as {before['type']} and is {after['type']}: {_KEEP}")
    if ("default" in before) and before["default"] != after.get("default", _KEEP):
        found.append(f"{name} was released with the default {before['default']!r}: {_KEEP}")
    if "default" in after and "default" not in before:
        found.append(f"{name} was released without a default, and older peers cannot do without it: {_KEEP}")
    gone = [word for word in before.get("words", []) if word not in after.get("words", [])]
    if gone:
        found.append(f"{name} was released with the words {gone}: {_KEEP}")
    return found


def _kinds(field: Field) -> list[str]:
    """The members of a union, which may grow."""
    return str(field["type"]).split(" | ")
