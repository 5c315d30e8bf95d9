"""The traces of recoveries."""
