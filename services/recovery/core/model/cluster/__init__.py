"""Immutable values that describe a MySQL cluster: its stored record (members and roles) and its probe results."""
