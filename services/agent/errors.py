"""The error of the agent's actions."""


class Refused(Exception):
    """An action was not carried out; the text is the reason, for the record of a recovery."""
