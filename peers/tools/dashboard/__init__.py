"""`tapestry dashboard`: shows a running swarm on a web page that only this machine can open."""
