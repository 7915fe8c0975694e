-- Joins the lines of each repeated header that a permission tests, and records in dynamic metadata how its single
-- values compare. RBAC then decides. A header with one value is left alone. The items of a list and the spellings
-- of Host are recorded too.
-- The tests come as data, in the filter context that agent/proxies/xds/authorization/headers.py builds. acl/headers.py defines the semantics.

jit.off() -- the systemd units forbid memory that is both writable and executable

local NAMESPACE = "rostra.headers"
local COMPARISONS = {
  Exact = function(value, text) return value == text end,
  Prefix = function(value, text) return value:sub(1, #text) == text end,
  Suffix = function(value, text) return value:sub(-#text) == text end,
  Contains = function(value, text) return value:find(text, 1, true) ~= nil end,
}

-- The values of a header that Envoy merged while parsing: it is cut at each comma that no white space follows.
local function split(joined)
  local values, start = {}, 1
  for comma in joined:gmatch("(),") do
    if not joined:find("^[ \t]", comma + 1) then
      values[#values + 1], start = joined:sub(start, comma - 1), comma + 1
    end
  end
  values[#values + 1] = joined:sub(start)
  return values
end

local function distinct(values)
  local seen, found = {}, {}
  for _, value in ipairs(values) do
    if not seen[value] then seen[value], found[#found + 1] = true, value end
  end
  return found
end

local function items(joined, separator)
  local found = {}
  for item in joined:gmatch("[^" .. separator .. " \t][^" .. separator .. "]*") do
    found[#found + 1] = item:match("^.*[^ \t]")
  end
  return distinct(found)
end

local function compared(values, context, name)
  if #values > context:get("values_max") then return { too_many = true } end
  local result = { is_repeated = true, values = values, matched = {}, missed = {} }
  for _, test in ipairs(context:get("tests of " .. name) or {}) do
    for _, value in ipairs(values) do
      local matches = COMPARISONS[test.way](test.ignore_case and value:lower() or value, test.text)
      result[matches and "matched" or "missed"][test.id] = true
    end
  end
  -- RBAC can ask whether one item of a list matches a regular expression, but not whether all do.
  local slots = context:get("regex_values_max")
  for i = 1, #values <= slots and slots or 0 do result["value" .. i] = values[i] or values[1] end
  return result
end

local function host_spellings(hosts, hosts_max)
  local found = {}
  for i = 1, math.min(#hosts, hosts_max) do
    local colon, port = hosts[i]:match("():(%d*)$")
    local domain = hosts[i]:sub(1, (colon or 0) - 1):gsub("^.*@", ""):match("^.*[^.]") or ""
    port = (port or ""):gsub("^0+", "")
    table.insert(found, hosts[i])
    table.insert(found, domain)
    if port ~= "" then table.insert(found, domain .. ":" .. port) end
  end
  return distinct(found)
end

local function examine(handle)
  local headers, context = handle:headers(), handle:filterContext()
  for _, header in ipairs(context:get("headers")) do
    local name, values = header.name, {}
    for i = 1, headers:getNumValues(name) do values[i] = headers:getAtIndex(name, i - 1) end
    local joined = table.concat(values, header.separator)
    if #values > 1 then headers:replace(name, joined) end
    local listed = header.list_separator and joined:find(header.list_separator, 1, true) and items(joined, header.list_separator)
    if listed and #listed > 0 then handle:streamInfo():dynamicMetadata():set(NAMESPACE, "items of " .. name, listed) end
    if #values > 0 and header.is_merged then values = split(joined) end
    if name == ":authority" then
      local spellings = host_spellings(distinct(values), context:get("values_max"))
      handle:streamInfo():dynamicMetadata():set(NAMESPACE, "host spellings", spellings)
    end
    if #values > 1 then
      handle:streamInfo():dynamicMetadata():set(NAMESPACE, name, compared(distinct(values), context, name))
    end
  end
end

function envoy_on_request(handle)
  local ok, problem = pcall(examine, handle)
  if not ok then -- after an uncaught error, Envoy would let the request continue
    handle:logErr("cannot compare repeated headers: " .. tostring(problem))
    handle:respond({ [":status"] = "403" }, "RBAC: access denied")
  end
end
