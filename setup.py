"""Stops pip on native Windows before any download, and sets the version. Other settings are in pyproject.toml."""

from pathlib import Path
from runpy import run_path

from setuptools import setup

run_path("swarm/runtime/platform_check.py")
setup(version=run_path("swarm/version.py")["source_version"](Path()))
