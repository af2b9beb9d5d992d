"""Argument parsing, formatting and statistics shared by the commands."""
