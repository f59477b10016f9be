"""Example-level differential privacy in the built-in trainer. See docs/explanations/threat-model.md."""
