"""Tests of `peers.tools.build`, which fine-tunes the Shared Base into a member's own model."""
