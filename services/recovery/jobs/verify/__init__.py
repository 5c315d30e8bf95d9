"""Compares the tables of replicas with those of their primary, by `SELECT` alone. Changes no server."""
