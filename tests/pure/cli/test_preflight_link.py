"""Both ends of a link report the time in which the messages really arrive."""

import time
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

from patience import PATIENCE

from mpitrain.cli.preflight import link

DELAY = 0.02  # seconds


class End:
    """Its sends return at once, as when the socket's buffer takes a whole message."""

    def __init__(self, inbox, outbox, delay):
        self.inbox, self.outbox, self.delay = inbox, outbox, delay

    def Send(self, data, peer):
        self.outbox.put(time.perf_counter() + self.delay)

    def Recv(self, data, peer):
        time.sleep(max(0, self.inbox.get(timeout=PATIENCE) - time.perf_counter()))

    def sendrecv(self, value, peer, source):
        self.outbox.put(value)
        return self.inbox.get(timeout=PATIENCE)


def test_a_buffered_send_does_not_hide_a_slow_way_back():
    there, back = SimpleQueue(), SimpleQueue()
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(link.exchange, End(back, there, 0), 1, True, PATIENCE)
        second = pool.submit(link.exchange, End(there, back, DELAY), 0, False, PATIENCE)
    assert first.result() == second.result() <= 2 * link.MESSAGE / DELAY
