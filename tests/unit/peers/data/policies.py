"""Writes a data folder's `policy.toml`, which groups its files into data sets and says how each may be used."""

from pathlib import Path
from typing import NamedTuple

_DATA_SET = """
[[dataset]]
name = "{name}"
label = "{label}"
residency = "DE"
licence = "{licence}"
language = "de"
uses = ["{use}"]
{settings}
"""


class DataSet(NamedTuple):
    name: str
    label: str
    use: str
    patterns: list[str]


def write_policy(folder: Path, *datasets: DataSet | tuple[str, str, str, list[str]]) -> None:
    """Write a policy with these data sets, none of which has a licence."""
    text = "version = 2\n"
    for name, label, use, patterns in datasets:
        files = ", ".join(_toml_string(pattern) for pattern in patterns)
        text += _DATA_SET.format(name=name, label=label, licence="none", use=use, settings=f"files = [{files}]")
    (folder / "policy.toml").write_text(text)


def write_open_policy(folder: Path, **settings_by_name: str) -> None:
    """Write a policy of open, licensed data sets. Each keyword names one, and gives its `files` and more in TOML.

    The data set called "scored" is for evaluation, and all others are for training.
    """
    text = "version = 2\n"
    for name, settings in settings_by_name.items():
        use = "evaluation" if name == "scored" else "shared-base"
        text += _DATA_SET.format(name=name, label="open", licence="CC0-1.0", use=use, settings=settings)
    (folder / "policy.toml").write_text(text)


def _toml_string(text: str) -> str:
    """Quote a text with every character escaped, because file names may contain quotation marks and line ends."""
    escaped = "".join(f"\\U{ord(character):08x}" for character in text)
    return f'"{escaped}"'
