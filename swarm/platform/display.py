"""Describes what Windows reports about its graphics hardware and its screen."""

from dataclasses import dataclass

NVIDIA_VENDOR = 0x10DE


@dataclass(frozen=True)
class DisplayAdapter:
    """A graphics card or a processor's graphics unit, with or without its maker's driver."""

    name: str
    vendor: int
    """The maker's number on the PCI bus."""


@dataclass(frozen=True, kw_only=True)
class Foreground:
    """The window that the user is working or playing in."""

    program: str = ""
    """The file name of its program, or "" if that is unknown."""
    fills_monitor: bool = False
    """Whether it covers a whole monitor and has no title bar."""
    is_exclusive: bool = False
    """Whether a Direct3D program has taken the screen for itself."""
