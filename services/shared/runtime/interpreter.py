"""Starts child processes with the interpreter of this process."""

import sys
from typing import Final

PYTHON: Final = (sys.executable, "-P")
"""Start of a child's command line. Without `-P`, `-m` imports from the working directory first, whoever owns it."""
