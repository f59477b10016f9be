"""Compares today's types with those of a release, and names every change that is not backward compatible."""

from tests.compat.growing.catalogue import Field

Types = dict[str, dict[str, Field]]
"""Fields by type, as `catalogue` gives them."""
_REMEDY = "documents and peers of that release depend on it. Put it back, and add a new field for the new meaning"


def find_incompatibilities(released: Types, now: Types) -> list[str]:
    """Return one message for each incompatible change, or nothing if every type has only grown."""
    problems: list[str] = []
    for name, released_fields in released.items():
        if name not in now:
            problems.append(f"{name} is gone: if it has moved, give it its new name in swarm/versioning/releases.json")
            continue
        for field, description in released_fields.items():
            problems += _compare_field(f"{name}.{field}", description, now[name].get(field))
        for new_field in now[name].keys() - released_fields.keys():
            if "default" not in now[name][new_field]:
                remedy = "give it one that means what peers do without the field"
                problems.append(f"{name}.{new_field} is new and has no default: {remedy}")
    return problems


def _compare_field(name: str, released: Field, now: Field | None) -> list[str]:
    if now is None:
        return [f"{name} was released and is gone: {_REMEDY}"]

    problems: list[str] = []
    if not _union_members(released) <= _union_members(now):
        problems.append(f"{name} was released as {released['type']} and is {now['type']}: {_REMEDY}")
    if "default" in released:
        if "default" not in now or now["default"] != released["default"]:
            problems.append(f"{name} was released with the default {released['default']!r}: {_REMEDY}")
    elif "default" in now:
        problems.append(f"{name} was released without a default, and older peers cannot do without it: {_REMEDY}")
    lost_literals = [literal for literal in released.get("words", []) if literal not in now.get("words", [])]
    if lost_literals:
        problems.append(f"{name} was released with the words {lost_literals}: {_REMEDY}")
    return problems


def _union_members(field: Field) -> set[str]:
    """Return the members of a field's union type, or just its type if that is no union."""
    return set(str(field["type"]).split(" | "))
