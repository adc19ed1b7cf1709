"""What a node reports about itself.

probes.py             whether the node is alive and ready
readiness.py          what readiness requires of the groups, and whether they can spare the node
links.py              whether the node lags behind, or misses a peer that others hear
clocks.py             whether the log time differs from the system clock
slow_log.py           logs slow calls, and stalls of the event loop
metrics.py            Prometheus metrics of the node
namespace_metrics.py  those of each group
transfers.py          the followers that are catching up, for the status and the metrics
admin_port.py         the HTTP port that serves probes and metrics
descriptors.py        the limit on open files and connections
security_status.py    security warnings, and the expiry of the certificate
"""
