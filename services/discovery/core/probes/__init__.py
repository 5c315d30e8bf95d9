"""The SQL statements with which discovery reads (probes) the state of a server, and the parsers of their results."""
