"""The logic of the discovery service, which probes MySQL servers and tracks their topology; no I/O and no clocks."""
