-- Ends a request once two of its attempts may have reached an application: see repeats.py.
-- Envoy runs both functions for each retry, and the second also for a first attempt that a proxy has returned.
-- The dynamic metadata lasts for the whole request.
local NAMESPACE = "rostra.repeats"
local SENT = "x-rostra-sent"
local ATTEMPT = "x-envoy-attempt-count"
local UNSENT = "x-rostra-unsent"
local SURELY = "1"
local DELIVERIES_MAX = 2

jit.off() -- a sandbox may forbid executable memory

-- `written` counts the earlier attempts that were written to a connection, and `returned` those of them that the
-- destination's proxy has returned as undelivered.
local function delivered(written, returned)
  return (written or 0) - (returned or 0)
end

function envoy_on_request(handle)
  local headers = handle:headers()
  local bytes = headers:get(SENT)
  headers:remove(SENT)
  headers:remove(ATTEMPT)
  if bytes == "0" then
    return
  end
  local metadata = handle:streamInfo():dynamicMetadata()
  local earlier = metadata:get(NAMESPACE) or {}
  if bytes == earlier.bytes then -- the last attempt got no connection
    return
  end
  local written = (earlier.written or 0) + 1
  metadata:set(NAMESPACE, "bytes", bytes)
  metadata:set(NAMESPACE, "written", written)
  if delivered(written, earlier.returned) >= DELIVERIES_MAX then
    metadata:set(NAMESPACE, "is_lost", true)
    handle:respond({ [":status"] = "503" }, "upstream connection was lost twice before a response")
  end
end

function envoy_on_response(handle)
  local unsent = handle:headers():get(UNSENT)
  if not unsent then
    return
  end
  local metadata = handle:streamInfo():dynamicMetadata()
  local earlier = metadata:get(NAMESPACE) or {}
  if unsent == SURELY then
    metadata:set(NAMESPACE, "returned", (earlier.returned or 0) + 1)
  elseif delivered(earlier.written, earlier.returned) + 1 >= DELIVERIES_MAX then
    handle:headers():remove(UNSENT) -- the router then forwards this response, which names the cause
  end
end
