"""The performance model: predicts step times from a model profile and a network."""
