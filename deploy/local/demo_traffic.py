"""The demo's traffic steps: a canary, fault injection, a circuit breaker, a token and the flow log."""

import base64
import json
import os
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jwt
from demo_stage import (
    HOSTS,
    ROSTRA,
    UPSTREAM,
    api,
    check,
    eventually,
    get,
    ok,
    rostra,
    run,
    step,
)


class Requests:
    """The demo's steps that need Envoy."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "entry.json"

    def play(self) -> None:
        step("12. Canary: api switches to HTTP, and v2 gets 10% of the requests")
        self.write("service-defaults", Protocol="http")
        self.write("service-resolver", Subsets={v: {"Filter": f"{v} in Service.Tags"} for v in ("v1", "v2")})
        eventually("v2 has a healthy instance", lambda: rostra("traffic", "shift", "api", "v2", "10%", at="s1"))
        self.until("about 10% go to v2", lambda got: got["api-1"] + got["api-2"] == 100 and 4 < got["api-2"] < 16)
        rostra("config", "delete", "-kind=service-splitter", "-name=api", at="s1")
        step("13. Fault injection aborts half of the requests")
        rostra("traffic", "fault", "-abort=418", "-percent=50", "-for=1m", "api", at="s1")
        self.until("about half fail", lambda got: 35 < got[418] < 65)
        rostra("traffic", "fault", "-stop", "api", at="s1")
        self.until("all succeed again", lambda got: got.keys() == {"api-1", "api-2"})
        step("14. Outlier detection: api-2 starts failing while its health check still passes")
        self.until("after five failures it is ejected", lambda got: got["api-1"] == 100, "/fail/api-2")
        rostra("proxy", "clusters", "web", at="c1")
        step("15. api requires a JWT")
        secret = os.urandom(33)
        keys = json.dumps({"keys": [{"kty": "oct", "k": base64.urlsafe_b64encode(secret).decode()}]})
        self.write("jwt-provider", JSONWebKeySet={"Local": {"JWKS": base64.b64encode(keys.encode()).decode()}})
        self.write("service-intentions", Sources={"Name": "web", "Action": "allow"}, JWT={"Providers": {"Name": "api"}})
        self.until("web is denied without a JWT", lambda got: got[403] == 100)
        token = jwt.encode({"sub": "ada"}, jwt.Key.load(secret, "HS256"))
        self.until("it is allowed with one", lambda got: got["api-1"] and not got[403], f"/whoami?access_token={token}")
        self.write("service-intentions", Sources={"Name": "web", "Action": "allow"})

    def write(self, kind: str, **fields: Any) -> None:
        self._file.write_text(text := json.dumps({"Kind": kind, "Name": "api", **fields}))
        run(
            [ROSTRA, "config", "write", f"-http-addr={HOSTS['s1']}:8500", self._file],
            f"rostra config write - <<< '{text}'",
        )

    def until(self, what: str, holds: Callable[[Counter[Any]], object], path: str = "/whoami") -> None:
        def look() -> Counter[Any]:
            answers = (get(f"http://{UPSTREAM[0]}:{UPSTREAM[1]}{path}") for _ in range(100))
            got = Counter(text if status == 200 else status for status, text in answers)
            check(holds(got), str(got))
            return got

        ok(f"{what}: {dict(eventually(what, look)[0])}")


def the_mesh_is_seen() -> None:
    step("16. The flow log shows which services called each other, without Prometheus")

    def calls() -> Any:
        flows = api("s1", "/connect/flows?since=1h&source=web&destination=api")["Flows"]
        return next((one for one in flows if one["Requests"] > one["Denied"] > 0), None)

    found, _ = eventually("the flow log has web's calls and denials", calls)
    lines = rostra("mesh", "edges", "-since=1h", at="s1").splitlines()
    check(["web", "api"] in [line.split()[:2] for line in lines], "web => api is not among the edges")
    ok(f"web has called api {found['Requests']} times, and was denied {found['Denied']} times")
