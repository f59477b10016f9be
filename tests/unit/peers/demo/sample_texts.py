"""Texts that stand in for the demo's downloads."""

import random
from pathlib import Path


def write_region_texts(folder: Path) -> Path:
    """One labelled folder of text for each region of the demo."""
    for region, language in (("eu", "de"), ("east-asia", "ja"), ("southeast-asia", "vi")):
        home = folder / region
        home.mkdir(parents=True)
        letters = random.Random(region)
        lines = ["".join(letters.choices("abcdefgh ijklmno", k=60)) for _ in range(400)]
        (home / f"{language}.txt").write_text("\n".join(lines))
        (home / "policy.toml").write_text(
            'version = 2\n[[dataset]]\nname = "x"\nfiles = ["*.txt"]\nlabel = "open"\nresidency = "DE"\n'
            f'licence = "CC0-1.0"\nlanguage = "{language}"\nuses = ["shared-base", "evaluation"]\n'
        )
    return folder
