"""Decides which function calls count towards the cost of a request."""

#: The modules whose work is counted. The others keep connections and Raft going, at a rate that depends on time.
COUNTED = (
    "/server/state/",
    "/server/methods/login",
    "/agent/http/",
    "/agent/api/",
    "/agent/views/",
    "/agent/cluster/caching/cache",
    "/agent/cluster/caching/bases",
    "/agent/cluster/caching/entries",
    "/agent/cluster/caching/entry",
    "/agent/cluster/caching/live",
    "/agent/cluster/caching/row_set",
    "/mesh/",
    "/acl/",
)
#: The leader's periodic duties. What they call is not counted: a slower request would see more of their runs.
DUTIES = ("/server/leader/", "/server/ca/")


def is_in(frame, modules):
    return any(part in frame.f_code.co_filename for part in modules)


def is_called_by_duty(frame):
    """The search ends at a caller that is being counted, because that one has passed this test."""
    while (frame := frame.f_back) is not None and frame.f_trace is None:
        if is_in(frame, DUTIES):
            return True
    return False
