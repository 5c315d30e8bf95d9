"""How the demo fails."""


class StoryFailed(Exception):
    """The suite did not do what it promises; the text says what is missing."""
