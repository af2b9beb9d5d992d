"""The machinery of the methods whose ranks do not wait for an exchange."""
