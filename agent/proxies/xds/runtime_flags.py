"""The runtime flags that Rostra sets in Envoy. Envoy logs a flag that its version lacks as an internal bug."""

#: With these, Envoy passes a reset on at once, and discards the bytes that it has received but not yet sent. They are
#: also turned off in an Envoy of an unknown version, because a message in its log is better than lost bytes.
RESET_FLAGS = (
    "envoy.reloadable_features.propagate_downstream_rst_to_upstream",
    "envoy.reloadable_features.propagate_upstream_rst_through_tunneled_tcp_proxy",
)
RUNTIME_FLAGS = dict.fromkeys(RESET_FLAGS, False) | {
    # Without it, an instance looks idle while requests wait to connect, so one that hangs attracts nearly all.
    "envoy.reloadable_features.least_request_lb_count_pending_requests": True,
}
