"""The fleet file: its export, its difference from the fleet, and applying it as a whole."""
