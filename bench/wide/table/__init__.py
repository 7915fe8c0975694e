"""The requests of the wide benchmark, as plain data. Nothing here sends a request or reads a clock.

- A *declaration* is a route, a command or a kind of DNS lookup, named as in `GET /v1/kv/{key}`, `rostra kv get` and
  `DNS service`.
- A *step* is one HTTP request, DNS query or command line. Its text may contain variables such as `$key`.
- A *case* is the step to time, with the steps that prepare it and clean up after it.

`cases.all_cases()` returns the table. To run a case, send `objects.SETUP` and `objects.OWN_SETUP` once, and fill each
step with `objects.NAMES`, `steps.fresh_variables` and the values that earlier steps keep. The program that runs the
cases provides `$server_address` and `$management_token`, and may replace the node names `$client` and `$server`.
The timed step uses `$caller_token`, and all other steps use a management token.
"""
