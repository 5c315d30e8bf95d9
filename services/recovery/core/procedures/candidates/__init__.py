"""Predicts the outcome of promoting each replica, and chooses the best candidate. Pure."""
