"""Writes texts that stand in for the demo's downloads."""

import random
from pathlib import Path

_LANGUAGE_OF_REGION = {"eu": "de", "east-asia": "ja", "southeast-asia": "vi"}
_POLICY = """version = 2
[[dataset]]
name = "x"
files = ["*.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "{language}"
uses = ["shared-base", "evaluation"]
"""


def write_region_texts(folder: Path) -> Path:
    """Write a subfolder for each region of the demo, with random letters and a data policy, and return `folder`."""
    for region, language in _LANGUAGE_OF_REGION.items():
        region_folder = folder / region
        region_folder.mkdir(parents=True)
        rng = random.Random(region)
        lines = ["".join(rng.choices("abcdefgh ijklmno", k=60)) for _ in range(400)]
        (region_folder / f"{language}.txt").write_text("\n".join(lines))
        (region_folder / "policy.toml").write_text(_POLICY.format(language=language))
    return folder
