-- Matches while the application refuses connections: see connect_proxy/application_probe.py.
-- The agent defines FAMILY and ADDRESS (a struct sockaddr) above. Any error means "no match".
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

local is_supported, ffi = pcall(function()
  local ffi = require("ffi")
  assert(ffi.os == "Linux" and (ffi.arch == "x64" or ffi.arch == "arm64")) -- the constants differ elsewhere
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

-- Binds to any address of the family, and returns the port as the two bytes that follow the family in a sockaddr.
local function bind(probe)
  local source = ffi.new("char[?]", #ADDRESS)
  ffi.copy(source, ADDRESS, 2)
  assert(ffi.C.bind(probe, source, #ADDRESS) == 0)
  assert(ffi.C.getsockname(probe, source, ffi.new("unsigned[1]", #ADDRESS)) == 0)
  return ffi.string(source + 2, 2)
end

local function is_refused(probe)
  if FAMILY == AF_UNIX then
    local code = ffi.C.connect(probe, ADDRESS, #ADDRESS) < 0 and ffi.errno()
    return code == ECONNREFUSED or code == ENOENT
  end
  local value = ffi.new("int[2]", 1, 0)
  assert(ffi.C.setsockopt(probe, IPPROTO_TCP, TCP_DEFER_ACCEPT, value, 4) == 0)
  assert(ffi.C.setsockopt(probe, SOL_SOCKET, SO_LINGER, value, 8) == 0)
  if bind(probe) == ADDRESS:sub(3, 4) then
    return is_down()
  end
  ffi.C.connect(probe, ADDRESS, #ADDRESS)
  ffi.C.getsockopt(probe, SOL_SOCKET, SO_ERROR, value, ffi.new("unsigned[1]", 4))
  return value[0] == ECONNREFUSED
end

function is_down()
  local probe = ffi.C.socket(FAMILY, (FAMILY == AF_UNIX and SOCK_DGRAM or SOCK_STREAM) + SOCK_NONBLOCK, 0)
  assert(probe >= 0)
  local succeeded, result = pcall(is_refused, probe)
  ffi.C.close(probe)
  return succeeded and result
end

function envoy_match(_)
  if not is_supported then
    return false
  end
  local succeeded, result = pcall(is_down)
  return succeeded and result
end
