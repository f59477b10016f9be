"""The path of the example that trains a vision model."""

from pathlib import Path

VISION = str(Path(__file__).parents[2] / "examples" / "vision.py")
