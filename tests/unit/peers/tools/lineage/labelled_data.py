"""Writes labelled data for a lineage."""

from pathlib import Path

from tests.unit.peers.tools.lineage.state_folders import write_policy

_DATASET = """
[[dataset]]
name = "{name}"
files = ["{name}.*"]
label = "{label}"
residency = "DE"
licence = "CC0-1.0"
language = "{language}"
uses = [{uses}]
"""


def write_labelled_data(folder: Path, *sets: tuple[str, str, str, str]) -> Path:
    """A data folder with a policy: name, label, language and uses of each data set."""
    folder.mkdir()
    for name, *_ in sets:
        (folder / f"{name}.txt").write_text(f"some words of {name} " * 40)
    tables = [
        _DATASET.format(name=name, label=label, language=language, uses=uses) for name, label, language, uses in sets
    ]
    write_policy(folder / "policy.toml", "version = 2\n" + "".join(tables))
    return folder
