-- Sends prepared requests, and prints the result as one line of JSON.
-- The argument is a directory with one file for each thread, named 0, 1, ... Each request in it ends with a NUL byte.
-- With the second argument "allow-404", that status is no error.
-- A thread starts again at the end of its file.
local ffi = require("ffi")
ffi.cdef("typedef struct { long s, ns; } timespec; int clock_gettime(int clock, timespec *time);")

local function now()
  local time = ffi.new("timespec")
  ffi.C.clock_gettime(1, time) -- CLOCK_MONOTONIC
  return tonumber(time.s) + tonumber(time.ns) / 1e9
end

local threads, started = {}, nil

function setup(thread)
  -- wrk starts its own clock after the last thread, but counts the requests of the earlier threads.
  started = started or now()
  thread:set("number", #threads)
  table.insert(threads, thread)
end

local requests, position, checked = nil, 1, false

function init(arguments)
  local file = assert(io.open(arguments[1] .. "/" .. number, "rb"))
  requests = file:read("*a")
  file:close()
  -- wrk calls request() once in the first thread, to check its format, and does not send the result.
  checked = number ~= 0
  allowed = 0
  if arguments[2] == "allow-404" then -- wrk keeps responses only if this function exists
    response = function(status)
      allowed = allowed + (status == 404 and 1 or 0)
    end
  end
end

function request()
  local last = requests:find("\0", position, true)
  local found = requests:sub(position, last - 1)
  if checked then
    position = last < #requests and last + 1 or 1
  end
  checked = true
  return found
end

function done(summary, latency)
  local errors = summary.errors
  for _, thread in ipairs(threads) do
    errors.status = errors.status - thread:get("allowed")
  end
  io.write(string.format(
    '{"requests":%d,"seconds":%f,"bytes":%d,"p50_us":%d,"p99_us":%d,"status":%d,"socket":%d,"timeout":%d}\n',
    summary.requests, now() - started, summary.bytes, latency:percentile(50), latency:percentile(99),
    errors.status, errors.connect + errors.read + errors.write, errors.timeout))
end
