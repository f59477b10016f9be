"""Writes a folder of text with a data policy, on which a model can be scored."""

from pathlib import Path
from typing import NamedTuple

import tomli_w


class DataSet(NamedTuple):
    """A data set that consists of all files named NAME.*."""

    name: str
    label: str
    language: str
    uses: tuple[str, ...]


def write_labelled_data(folder: Path, *datasets: DataSet) -> Path:
    """Create the folder with a text file for each data set and a policy for them all, and return it."""
    folder.mkdir()
    tables: list[dict[str, object]] = []
    for dataset in datasets:
        (folder / f"{dataset.name}.txt").write_text(f"some words of {dataset.name} " * 40)
        tables.append({**dataset._asdict(), "files": [f"{dataset.name}.*"], "residency": "DE", "licence": "CC0-1.0"})
    (folder / "policy.toml").write_text(tomli_w.dumps({"version": 2, "dataset": tables}))
    return folder
