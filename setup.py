"""Sets the version. Other settings are in pyproject.toml."""

from pathlib import Path
from runpy import run_path

from setuptools import setup

setup(version=run_path("swarm/version.py")["source_version"](Path()))
