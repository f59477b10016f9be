"""Defines the errors that do not depend on the implementation."""


class LockingError(OSError):
    """A file was opened, but its file system failed to lock it. Some network file systems have no locks."""
