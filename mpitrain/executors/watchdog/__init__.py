"""The watchdog, which publishes this rank's status and detects failed or deadlocked ranks."""
