"""Writes data policies."""

from pathlib import Path

TABLE = 'label = "{}"\nresidency = "DE"\nlicence = "none"\nlanguage = "de"\nuses = ["{}"]\n'


def write_policy(folder: Path, *datasets: tuple[str, str, str, list[str]]) -> None:
    """Writes a policy with these data sets: each has its name, label, use and patterns."""
    text = "version = 2\n"
    for name, label, use, files in datasets:
        listed = ", ".join(f'"{_escaped(each)}"' for each in files)
        text += f'\n[[dataset]]\nname = "{name}"\nfiles = [{listed}]\n' + TABLE.format(label, use)
    (folder / "policy.toml").write_text(text)


def _escaped(text: str) -> str:
    return "".join(f"\\U{ord(char):08x}" for char in text)
