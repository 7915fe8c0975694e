-- Gives each request its span: reads the trace that came, decides about a new one, and passes it on.
-- All proxies run this very text. What an entry says comes as data, in the context that agent/proxies/xds/observability/telemetry.py gives the routes.

jit.off() -- the units of systemd forbid memory that is written and then run

do -- every thread would begin with the same numbers
  local file, seed = assert(io.open("/dev/urandom", "rb")), 0
  for _, byte in ipairs({ file:read(6):byte(1, 6) }) do seed = seed * 256 + byte end
  file:close()
  math.randomseed(seed)
end

local ZEROS = ("0"):rep(16)
local TRACEPARENT = "^%x%x%-(%x+)%-(%x+)%-(%x%x)"
local RANDOM_FLAG = 2
local DECIDED = { ["0"] = false, ["false"] = false, ["1"] = true, ["true"] = true, d = true }

local function new_id()
  return ("%08x%08x"):format(math.random(1, 0xffffffff), math.random(0, 0xffffffff))
end

local function is_id(text, length)
  return text and #text == length and not text:find("%X") and text:find("[^0]")
end

local function as_decimal(id)
  return tostring(0x100000000ULL * tonumber(id:sub(1, 8), 16) + tonumber(id:sub(9), 16)):sub(1, -4)
end

local function of_decimal(text)
  if not text or #text > 20 or not text:find("^%d+$") then return "" end
  return bit.tohex(10000000000ULL * (tonumber(text:sub(1, -11)) or 0) + tonumber(text:sub(-10)), 16)
end

-- `read` gives nothing where no such header came, else the trace, the parent, and the decision if there is one.
local FORMATS = {
  {
    name = "w3c",
    read = function(headers)
      local value = headers:get("traceparent")
      if not value then return end
      local trace, parent, flags = value:match(TRACEPARENT)
      if not (is_id(trace, 32) and is_id(parent, 16)) then return "" end
      return trace, parent, tonumber(flags, 16) % 2 == 1
    end,
    write = function(headers, trace, span, flag)
      -- The "random" flag describes the trace ID, so it is passed on with that ID. Unknown flags are cleared.
      local received, _, flags = (headers:get("traceparent") or ""):match(TRACEPARENT)
      local random = received and received:lower() == trace and bit.band(tonumber(flags, 16), RANDOM_FLAG) or 0
      headers:replace("traceparent", "00-" .. trace .. "-" .. span .. "-0" .. (random + tonumber(flag)))
    end,
  },
  {
    name = "b3",
    read = function(headers)
      local value = headers:get("b3")
      if not value then return end
      local trace, parent, flag = value:match("^(%x+)%-(%x+)%-?(%w?)")
      return trace or "", parent, DECIDED[flag or value]
    end,
    write = function(headers, trace, span, flag)
      headers:replace("b3", trace .. "-" .. span .. "-" .. flag)
    end,
  },
  {
    name = "b3multi",
    read = function(headers)
      local trace, flag = headers:get("x-b3-traceid"), headers:get("x-b3-sampled")
      if not trace and not flag then return end
      return trace or "", headers:get("x-b3-spanid"), headers:get("x-b3-flags") == "1" or DECIDED[flag]
    end,
    write = function(headers, trace, span, flag, parent)
      headers:replace("x-b3-traceid", trace)
      headers:replace("x-b3-spanid", span)
      headers:replace("x-b3-sampled", flag)
      if flag == "0" then headers:remove("x-b3-flags") end
      if parent then headers:replace("x-b3-parentspanid", parent) else headers:remove("x-b3-parentspanid") end
    end,
  },
  {
    name = "datadog",
    read = function(headers)
      local low = headers:get("x-datadog-trace-id")
      if not low then return end
      local high = (headers:get("x-datadog-tags") or ""):match("_dd%.p%.tid=(%x+)") or ZEROS
      local priority = tonumber(headers:get("x-datadog-sampling-priority") or "")
      return high .. of_decimal(low), of_decimal(headers:get("x-datadog-parent-id")), priority and priority > 0
    end,
    write = function(headers, trace, span, flag)
      headers:replace("x-datadog-trace-id", as_decimal(trace:sub(17)))
      headers:replace("x-datadog-parent-id", as_decimal(span))
      local priority, tags = tonumber(headers:get("x-datadog-sampling-priority") or ""), headers:get("x-datadog-tags")
      if not priority or (priority > 0) ~= (flag == "1") then headers:replace("x-datadog-sampling-priority", flag) end
      if trace:sub(1, 16) ~= ZEROS and not (tags and tags:find("_dd.p.tid=", 1, true)) then
        headers:replace("x-datadog-tags", (tags and tags .. "," or "") .. "_dd.p.tid=" .. trace:sub(1, 16))
      end
    end,
  },
}

local function share(context, headers)
  for _, route in ipairs(context:get("routes") or {}) do
    local fits = (headers:get(":path") or ""):sub(1, #route.prefix) == route.prefix
    if fits and (not route.methods or route.methods[headers:get(":method")]) then return route.share end
  end
  return context:get("share") or 0
end

function envoy_on_request(request)
  local headers, context = request:headers(), request:filterContext()
  local written, trace, parent, is_sampled = context:get("formats") or {}
  for _, format in ipairs(FORMATS) do
    local its_trace, its_parent, decision = format.read(headers)
    if its_trace then
      written[format.name] = true
      if #its_trace == 16 then its_trace = ZEROS .. its_trace end
      if not trace and is_id(its_trace, 32) and is_id(its_parent, 16) then
        trace, parent = its_trace:lower(), its_parent:lower()
      end
      if is_sampled == nil then is_sampled = decision end
    end
  end
  if is_sampled == nil or (is_sampled and context:get("doubts")) then
    is_sampled = math.random() * 100 < share(context, headers)
  end
  local span, flag = new_id(), is_sampled and "1" or "0"
  trace = trace or new_id() .. new_id()
  for _, format in ipairs(FORMATS) do
    if written[format.name] then format.write(headers, trace, span, flag, parent) end
  end
  local told = trace .. "-" .. span .. "-" .. (parent or "") .. "-" .. flag
  request:streamInfo():dynamicMetadata():set("rostra.tracing", "span", told)
end
