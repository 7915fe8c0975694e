-- Matches while the application refuses connections: see connect_proxy/application_probe.py.
-- The agent defines FAMILY, ADDRESS (a struct sockaddr) and ERROR_FILE above. An error means "no match", and is reported.
local AF_UNIX = 1
local SOCK_STREAM = 1
local SOCK_DGRAM = 2
local SOCK_NONBLOCK = 2048
local SOL_SOCKET = 1
local SO_ERROR = 4
local SO_LINGER = 13
local IPPROTO_TCP = 6
local TCP_DEFER_ACCEPT = 9
local ENOENT = 2
local ECONNREFUSED = 111
local REPORT_EVERY_S = 60

local is_supported, ffi = pcall(function()
  local ffi = require("ffi")
  -- The constants differ elsewhere.
  assert(ffi.os == "Linux" and (ffi.arch == "x64" or ffi.arch == "arm64"), "this platform is not supported")
  jit.off() -- a sandbox may forbid executable memory
  ffi.cdef([[
    int socket(int, int, int);
    int setsockopt(int, int, int, const int *, unsigned);
    int getsockopt(int, int, int, int *, unsigned *);
    int bind(int, const char *, unsigned);
    int connect(int, const char *, unsigned);
    int getsockname(int, char *, unsigned *);
    int close(int);
  ]])
  return ffi
end)

local is_down
local reported_at = 0

local function check(result, call)
  if result < 0 then
    error(call .. " failed with errno " .. ffi.errno(), 0)
  end
  return result
end

-- Binds to any address of the family, and returns the port as the two bytes that follow the family in a sockaddr.
local function bind(probe)
  local source = ffi.new("char[?]", #ADDRESS)
  ffi.copy(source, ADDRESS, 2)
  check(ffi.C.bind(probe, source, #ADDRESS), "bind")
  check(ffi.C.getsockname(probe, source, ffi.new("unsigned[1]", #ADDRESS)), "getsockname")
  return ffi.string(source + 2, 2)
end

local function is_refused(probe)
  if FAMILY == AF_UNIX then
    local code = ffi.C.connect(probe, ADDRESS, #ADDRESS) < 0 and ffi.errno()
    return code == ECONNREFUSED or code == ENOENT
  end
  local value = ffi.new("int[2]", 1, 0)
  check(ffi.C.setsockopt(probe, IPPROTO_TCP, TCP_DEFER_ACCEPT, value, 4), "setsockopt")
  check(ffi.C.setsockopt(probe, SOL_SOCKET, SO_LINGER, value, 8), "setsockopt")
  if bind(probe) == ADDRESS:sub(3, 4) then
    return is_down()
  end
  ffi.C.connect(probe, ADDRESS, #ADDRESS)
  ffi.C.getsockopt(probe, SOL_SOCKET, SO_ERROR, value, ffi.new("unsigned[1]", 4))
  return value[0] == ECONNREFUSED
end

function is_down()
  local kind = FAMILY == AF_UNIX and SOCK_DGRAM or SOCK_STREAM
  local probe = check(ffi.C.socket(FAMILY, kind + SOCK_NONBLOCK, 0), "socket")
  local succeeded, result = pcall(is_refused, probe)
  ffi.C.close(probe)
  if not succeeded then
    error(result, 0)
  end
  return result
end

local function report(problem)
  if math.abs(os.time() - reported_at) < REPORT_EVERY_S then
    return
  end
  reported_at = os.time()
  io.stderr:write("rostra: warning: cannot probe the application: " .. tostring(problem) .. "\n")
  if ERROR_FILE then
    io.open(ERROR_FILE, "w"):close()
  end
end

function envoy_match(_)
  local succeeded, result = false, ffi
  if is_supported then
    succeeded, result = pcall(is_down)
  end
  if not succeeded then
    pcall(report, result)
  end
  return succeeded and result
end
