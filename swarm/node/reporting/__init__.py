"""What a node reports: its event log, the status that it shows to observers, and evidence about its ledger."""
