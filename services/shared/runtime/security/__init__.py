"""The identities of callers, their certificates and their roles."""
