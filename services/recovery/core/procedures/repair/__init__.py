"""Brings a server back into service without a promotion. Pure."""
