"""A volunteer goes from the page to a service, in a container with real systemd."""
