-- Arguments: FILE MARK COUNT. Sends the requests of FILE in turn; a right answer contains MARK exactly COUNT times.

local requests, sent, mark, marks, worker = {}, 0, nil, nil, nil
wrong = 0 -- global, so that `done` can ask the thread for it

function setup(thread)
  worker = thread
end

function init(arguments)
  for one in io.open(arguments[1], "rb"):read("*a"):gmatch(".-\r\n\r\n") do
    requests[#requests + 1] = one
  end
  mark, marks = arguments[2], tonumber(arguments[3])
end

function request()
  sent = sent % #requests + 1
  return requests[sent]
end

function response(status, _, body)
  local found, at = 0, body:find(mark, 1, true)
  while at do
    found, at = found + 1, body:find(mark, at + #mark, true)
  end
  if status ~= 200 or found ~= marks then
    wrong = wrong + 1
  end
end

function done(summary, latency)
  local errors = summary.errors
  local lost = errors.connect + errors.read + errors.write + errors.timeout
  print(summary.requests, summary.duration, latency:percentile(50), latency:percentile(99), worker:get("wrong"), lost)
end
