"""Imitates a disk that fills up."""

import resource
from collections.abc import Generator
from contextlib import contextmanager


@contextmanager
def limit_file_size(max_bytes: int) -> Generator[None]:
    """Make every write of this process fail that would grow a file beyond `max_bytes`."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (max_bytes, hard_limit))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft_limit, hard_limit))
