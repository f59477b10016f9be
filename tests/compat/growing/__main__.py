"""Adds the fields of this release to swarm/versioning/releases.json: `make released` calls it.

python -m tests.compat.growing
"""

import json
from pathlib import Path

from swarm.versioning import serialization
from tests.compat.growing.catalogue import catalogue

_FILE = Path(serialization.__file__).with_name("releases.json")


def main() -> None:
    """Record under the current release every type and field that no earlier release has."""
    releases = json.loads(_FILE.read_bytes())
    earlier_releases = [types for release, types in releases.items() if release != serialization.CURRENT_RELEASE]

    additions = {}
    for type_name, fields in catalogue().items():
        new_fields = {}
        for field, description in fields.items():
            if not any(_has_field(types, type_name, field, description) for types in earlier_releases):
                new_fields[field] = description
        is_new_type = not any(type_name in types for types in earlier_releases)
        if new_fields or is_new_type:
            additions[type_name] = new_fields

    releases[serialization.CURRENT_RELEASE] = additions
    _FILE.write_text(format_releases(releases))
    print(f"release {serialization.CURRENT_RELEASE}: {len(additions)} types have new fields")


def format_releases(releases: dict[str, dict[str, object]]) -> str:
    """Return the releases as JSON with one type on each line."""
    sections = []
    for release, types in releases.items():
        lines = ",\n".join(f"  {json.dumps(name)}: {json.dumps(fields)}" for name, fields in types.items())
        sections.append(f"{json.dumps(release)}: {{\n{lines}\n}}")
    return "{" + ",\n".join(sections) + "}\n"


def _has_field(
    types: dict[str, dict[str, dict[str, object]]], name: str, field: str, current: dict[str, object]
) -> bool:
    """Return whether a release has this field, with all the literal values (`words`) that it may hold now."""
    released = types.get(name, {}).get(field)
    return released is not None and released.get("words") == current.get("words")


if __name__ == "__main__":
    main()
