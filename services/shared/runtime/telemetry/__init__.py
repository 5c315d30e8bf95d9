"""The metrics and traces of a process."""
