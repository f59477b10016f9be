"""A table of a data policy, for tests of `tapestry corpus`."""


def data_set_table(name: str, *, files: str, label: str, licence: str = "CC0-1.0") -> str:
    """Return the TOML that labels the files matching one pattern, and allows training on them."""
    return f"""
[[dataset]]
name = "{name}"
files = ["{files}"]
label = "{label}"
residency = "DE"
licence = "{licence}"
language = "de"
uses = ["shared-base"]
"""
