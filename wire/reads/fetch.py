"""The verb "fetch": a read barrier and a batch of small reads in one round trip.

The request is `[id, "fetch", mode, since, reads]`. `mode` and `since` are those of the verb "barrier". Each read is
encoded on its own, as `[kind, fields, token, wants_rules]`, so that a malformed read does not affect the others.

The response is `[barrier, answers]`. The server evaluates the reads in order, at the barrier's index, until its time
slice ends. It answers at least one, and the agent sends the others again. Each answer is one of these:

    nil                  the server did not answer this read: the agent sends it with the verb "read"
    {message, reason}    the token may not run the query
    [index, watch_keys, rows, hides, requires, rules, rows_index, token_index, gone]

- Each of the `rows` is encoded on its own, as `[key, row]`.
- `requires` lists the permissions that another token needs to use the result (`acl/required_permissions.py`). It is nil
  if ACLs are disabled, or if they hid rows.
- `rules` is `[grants, default_allow, lists_keys]` of the token. It is nil unless the agent wants them.
- `token_index` is the index at which the token's permissions last changed. If ACLs filter the query's rows, `index` is
  the higher of that and `rows_index`. Otherwise `rows_index` is nil.
- `gone` is nil if `rows` is the whole result.

From feature level BASE_LEVEL on, a read may end with three more fields, its *base*: the `index` at which an earlier
result for the same token was current, and that result's `watch_keys` and `hides`. If the whole result is too large, the
server may then send only the rows that were invalidated after that index, and list the keys to remove in `gone`. It
keeps no state for this, because the barrier's ring buffer has those keys. The agent must not use such an answer if
the barrier reports a change of the token's permissions, or of everything.
"""

#: The limit on the reads of a request.
READS_MAX = 64
#: The limit on the size of each read.
READ_BYTES_MAX = 2048
#: The limits of one answer. A larger result is streamed by the verb "read".
ROWS_MAX = 32
ROWS_BYTES_MAX = 64 << 10
#: If more rows than these were invalidated since a read's base, the whole result is streamed.
CHANGED_ROWS_MAX = 128
BASE_LEVEL = 12
#: The rules of a token that has more than these are not sent, so it uses only its own results.
RULES_MAX = 256
