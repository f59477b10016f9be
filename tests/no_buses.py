"""Variables that keep a peer away from the real D-Bus of the machine that runs the tests."""

NO_BUSES = dict.fromkeys(("DBUS_SESSION_BUS_ADDRESS", "DBUS_SYSTEM_BUS_ADDRESS"), "unix:path=/dev/null/no-bus")
