"""The countries and texts of a consortium's members."""

from pathlib import Path

from benchmarks.python_reference import reference_pages

COUNTRIES = {"berlin": "DE", "paris": "FR", "madrid": "ES"}
PRIVATE = "berlin"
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
    """A third of Python's language reference."""
    folder = Path(f"{name}-text")
    folder.mkdir()
    pages = reference_pages()[list(COUNTRIES).index(name) :: len(COUNTRIES)]
    (folder / "text.txt").write_text("\n".join(pages), "utf-8")
    (folder / "policy.toml").write_text(_POLICY.format(country=COUNTRIES[name]) + _PRIVACY * (name == PRIVATE))
    return folder
