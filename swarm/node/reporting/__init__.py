"""Writes a node's reports: its event log, its published status, and evidence about its ledger."""
