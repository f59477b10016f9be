"""A small corpus for tests of commands."""

from typer.testing import CliRunner

from peers.cli.app import app

SET = """
[[dataset]]
name = "{name}"
files = ["{files}"]
label = "{label}"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""


def corpus(*words: object, code: int = 0) -> str:
    result = CliRunner().invoke(app, ["corpus", *map(str, words)])
    assert result.exit_code == code, result.output
    return result.stderr if code else result.stdout
