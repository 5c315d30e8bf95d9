"""Drives a procedure, for real or as a dry run, under the lease. Pure."""
