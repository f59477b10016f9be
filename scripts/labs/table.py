"""Reads the table of labs."""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

TABLE = Path("tests/lab/labs.toml")
RESULTS = Path("benchmarks/results")


class LabError(Exception):
    """A lab could not be found or finished. The message is for the user."""


@dataclass(frozen=True, kw_only=True)
class Lab:
    """An entry of the table, whose header explains the fields."""

    name: str
    purpose: str
    commands: Sequence[str]
    sources: Sequence[str]
    results: Sequence[str] = ()
    environments: Sequence[str] = ()
    duration: str = "not timed"
    needs: str = ""


def read_labs(root: Path) -> dict[str, Lab]:
    """Return a repository's labs by name, with their groups of sources expanded.

    Raises:
        LabError: The table is malformed.
    """
    try:
        table = tomllib.loads((root / TABLE).read_text(encoding="utf-8"))
    except tomllib.TOMLDecodeError as error:
        raise LabError(f"{TABLE}: {error}") from None

    labs: dict[str, Lab] = {}
    for name, fields in table["labs"].items():
        try:
            lab = Lab(name=name, **fields)
        except TypeError as error:
            raise LabError(f"{TABLE}: the lab {name} has wrong fields: {error}") from None
        labs[name] = replace(lab, sources=_expand_groups(lab.sources, table["groups"]))
    return labs


def _expand_groups(sources: Sequence[str], groups: Mapping[str, Sequence[str]]) -> list[str]:
    paths: list[str] = []
    for source in sources:
        if not source.startswith("@"):
            paths.append(source)
        elif source[1:] in groups:
            paths.extend(groups[source[1:]])
        else:
            raise LabError(f"{TABLE}: there is no group {source}")
    return paths
