"""The settings of a service, and the files and variables that they come from."""
