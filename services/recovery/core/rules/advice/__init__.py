"""What an operator can do, with one module for each subject."""
