"""The synchronizers that users name, one in each file, and the checks of their options."""
