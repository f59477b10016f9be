"""Adds the fields of this release to swarm/versioning/releases.json: `make released` calls it.

python -m tests.compat.growing
"""

import json
from pathlib import Path

from swarm.versioning import serialization
from tests.compat.growing.catalogue import catalogue

_FILE = Path(serialization.__file__).with_name("releases.json")


def main() -> None:
    """Writes the fields that no earlier release has, one type a line."""
    releases = json.loads(_FILE.read_bytes())
    before = [types for release, types in releases.items() if release != serialization.CURRENT_RELEASE]
    found = {}
    for name, fields in catalogue().items():
        more = {
            field: description
            for field, description in fields.items()
            if not any(_has(types, name, field, description) for types in before)
        }
        if more or not any(name in types for types in before):
            found[name] = more
    releases[serialization.CURRENT_RELEASE] = found
    _FILE.write_text(formatted(releases))
    print(f"release {serialization.CURRENT_RELEASE}: {len(found)} types have new fields")


def formatted(releases: dict[str, dict[str, object]]) -> str:
    """The file's text."""
    parts = [
        f"{json.dumps(release)}: {{\n"
        + ",\n".join(f"  {json.dumps(name)}: {json.dumps(fields)}" for name, fields in types.items())
        + "\n}"
        for release, types in releases.items()
    ]
    return "{" + ",\n".join(parts) + "}\n"


def _has(types: dict[str, dict[str, dict[str, object]]], name: str, field: str, said: dict[str, object]) -> bool:
    """Whether a release has this field, with all the literal values (`words`) that it may hold now."""
    known = types.get(name, {}).get(field)
    return known is not None and known.get("words") == said.get("words")


if __name__ == "__main__":
    main()
