"""The statements of a probe, and the parsing of their results."""
