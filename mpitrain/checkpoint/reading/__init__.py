"""Opens, verifies, compares and converts checkpoints. Read `opening` first."""
