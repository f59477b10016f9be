"""`tapestry watch`: shows a swarm as it runs, or a run from the event logs in a folder."""
