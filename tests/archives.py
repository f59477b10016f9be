"""Lets tests unpack their own tar archives on every supported Python."""

import tarfile
from typing import Any

DATA_FILTER: dict[str, Any] = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
"""The keyword arguments for `extractall`. Newer Pythons warn without a filter, and Debian 12's has none."""
