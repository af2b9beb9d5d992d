"""The trial of the GPU transports, for `mpitrain preflight`, `tune` and `doctor`.

Flags and versions say what was compiled, not what works between these ranks. A transport that does
not work may crash or hang, so each is tried in a launch of its own.

    trial      in the ranks: check one transport, and time it
    launcher   start a trial, and read its answer
    selection  try several, and choose the fastest
"""
