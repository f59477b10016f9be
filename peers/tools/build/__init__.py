"""Sovereign Builds: a member fine-tunes the Shared Base into its own model, and nothing leaves its machine."""
