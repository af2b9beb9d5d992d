"""When, where and how something was measured: what a number is worth nothing without."""

import datetime
import os
import platform

import mpitrain


def provenance(comm, command):
    """Return {"when", "where", "how"} as texts. Collective.

    command: the words that repeat the measurement.
    """
    hosts = sorted(set(comm.all_gather_object(platform.node())))
    load = max(comm.all_gather_object(os.getloadavg()[0]))  # of others: this has only just begun
    return _describe(comm.size, comm.node_count, hosts, load, command)


def local_provenance(size, command):
    """Return the same for `size` ranks that this process will start on its own host."""
    return _describe(size, 1, [platform.node()], os.getloadavg()[0], command)


def _describe(size, nodes, hosts, load, command):
    from mpi4py import MPI

    vendor, version = MPI.get_vendor()
    shown = ", ".join(hosts[:4]) + (", ..." if len(hosts) > 4 else "")
    where = (f"{_count(size, 'rank')} on {_count(nodes, 'node')} ({shown}), "
             f"{os.cpu_count()} CPUs each, load {load:.1f}, {platform.system()} "
             f"{platform.machine()}, {vendor} {'.'.join(map(str, version))}, Python "
             f"{platform.python_version()}, mpitrain {mpitrain.__version__}")
    return {"when": datetime.date.today().isoformat(), "where": where, "how": " ".join(command)}


def _count(number, noun):
    return f"{number} {noun}" + ("" if number == 1 else "s")
