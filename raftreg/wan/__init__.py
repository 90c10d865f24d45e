"""The policy for everything that crosses the WAN: a slow link is not a dead one.

- Work times out when it stops making progress (`idle_timeout`), which TCP's own counters show (`tcp`).
- Timeouts follow the measured round trip (`paths`). `connector` applies both rules to HTTP requests.
- Batches and pages follow the throughput (`batch_size`), and are compressed (`compression`).
- Image data keep the link's queue short, so that metadata don't wait in it (`pacing`).
- Slow or failing DNS stops no connection to a known host (`resolver`). `outgoing` opens connections with it.
- Links between peers reconnect soon after a break (`sockets`).
"""
