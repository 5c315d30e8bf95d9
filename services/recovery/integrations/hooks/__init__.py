"""Calls programs, services and URLs at certain points of a recovery.

`core/model/hooks.py` has the configuration, the data that hooks receive, and their order. `configuration_file.py` reads
the hooks file, and `caller.py` calls the hooks under the lease.
"""
