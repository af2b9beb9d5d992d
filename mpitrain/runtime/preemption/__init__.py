"""Preemption: save and stop on a signal, a request or the time limit, and report the outcome."""
