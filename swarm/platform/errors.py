"""Defines the errors that do not depend on the implementation."""


class LockingError(OSError):
    """A file was opened, but its file system failed to lock it. Some network file systems have no locks."""


class FileHeldError(PermissionError):
    """Windows has denied access to a file for seconds, usually because a virus scanner or an editor holds it open."""
