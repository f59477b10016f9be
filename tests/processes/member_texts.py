"""The countries and texts of a consortium's members."""

from pathlib import Path

from benchmarks.python_reference import reference_pages

COUNTRIES = {"berlin": "DE", "paris": "FR", "madrid": "ES"}
PRIVATE = "berlin"
"""The member whose policy demands differential privacy."""
_POLICY = """version = 2

[[dataset]]
name = "reference"
files = ["*.txt"]
label = "sovereign"
residency = "{country}"
licence = "PSF-2.0"
language = "en"
uses = ["shared-base"]
"""
_PRIVACY = 'privacy = "dp"\n[dp]\nepsilon = 8.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n'


def write_member_text(name: str) -> Path:
    """Create a member's data folder in the current folder, with a third of Python's language reference as its text."""
    folder = Path(f"{name}-text")
    folder.mkdir()
    member_index = list(COUNTRIES).index(name)
    pages = reference_pages()[member_index :: len(COUNTRIES)]
    (folder / "text.txt").write_text("\n".join(pages), "utf-8")

    policy = _POLICY.format(country=COUNTRIES[name])
    if name == PRIVATE:
        policy += _PRIVACY
    (folder / "policy.toml").write_text(policy)
    return folder
