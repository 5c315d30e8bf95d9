"""The readings of a `Session` as SQL; the port has their contracts. They change nothing."""
