"""What a node reports: its event log, its traffic, its published status, and evidence about its ledger."""
