-- Made by `primacy routing haproxy-script`. Enables the servers to which the gateways of primacy route applications.
--
-- One task per gateway reads its stream of routes (docs/reference/http.md, "The stream of routes"). Servers change only when a
-- report arrives, so they keep their state while no gateway responds.
-- There are no locks: HAProxy runs one task at a time, and `tune.lua.forced-yield` lets each finish its line.

local RELAY_PORT = assert(tonumber(os.getenv("PRIMACY_RELAY_PORT")), "generate haproxy.cfg with `primacy routing`")
local STATE_FILE = os.getenv("PRIMACY_STATE_FILE")
local TOKEN_FILE = os.getenv("PRIMACY_TOKEN_FILE")
local ROUTER_ID = os.getenv("PRIMACY_ROUTER_ID") -- Unique, and the same when this router returns at another address.
local START_S = 2 -- The saved routes may be old, so the gateways get this long to answer first.
local SILENCE_S = 4 -- A gateway sends a line every second.
local RETRY_MS = 500
local HOLD_MS = 4 -- Interval at which a held connection is checked.

-- Within an epoch, the report with the highest rank decides.
local STANDINGS = {
    replaced = { rank = 7, has_leader = true },
    draining = { rank = 6, has_leader = true, writable = true },
    current = { rank = 5, has_leader = true, writable = true },
    abandoned = { rank = 4 },
    followed = { rank = 3, writable = true },
    doubtful = { rank = 2 },
    unverified = { rank = 1, writable = true },
}

local gateways = {} -- Names of the servers of the relay.
local clusters = {} -- By name: the backends, the last report of each gateway, and the route in force.
local starting = true
local unsaved = false

local function now()
    local time = core.now()
    return time.sec + time.usec / 1e6
end

local function parse(line)
    local name, valid_s, id, epoch, standing, primary, replicas =
        line:match("^(%S+) (%S+) (%S+) (%d+) (%a+) (%S+:%d+=%S*) ?(.*)$")
    if clusters[name] and STANDINGS[standing] and tonumber(valid_s) then
        return clusters[name], {
            expires = now() + tonumber(valid_s),
            id = id,
            epoch = tonumber(epoch),
            standing = standing,
            primary = primary,
            replicas = replicas,
        }
    end
end

-- Returns the server with the name of an endpoint, or else a free spare one.
local function server_for(backend, endpoint, address)
    if backend.servers[endpoint] or address == "" then
        return backend.servers[endpoint]
    end
    return table.remove(backend.spares, 1)
end

-- Enables exactly the listed servers. The others are disabled first, so that there are never two primaries.
-- A server with the mark `!` keeps its sessions, but gets no new ones.
local function enable_only(backend, list)
    if list == backend.list then
        return
    end
    backend.list = list
    local wanted, kept = {}, {}
    for mark, endpoint, address in list:gmatch("(!?)(%S+:%d+)=(%S*)") do
        (mark == "" and wanted or kept)[endpoint] = address
    end
    for endpoint, server in pairs(backend.enabled) do
        if kept[endpoint] then
            server:set_drain()
        elseif not wanted[endpoint] then
            server:set_maint()
            server:shut_sess()
            backend.enabled[endpoint] = nil
            if not backend.servers[endpoint] then
                table.insert(backend.spares, server)
            end
        end
    end
    for endpoint, address in pairs(wanted) do
        local server = backend.enabled[endpoint] or server_for(backend, endpoint, address)
        if server then
            if address ~= "" then
                server:set_addr(address, endpoint:match("%d+$"))
            end
            server:set_ready()
            backend.enabled[endpoint] = server
        else
            core.Warning("primacy: no address or no spare server for " .. endpoint .. "; generate haproxy.cfg again")
        end
    end
end

local function apply(cluster)
    local route = cluster.route
    enable_only(cluster.primary, STANDINGS[route.standing].writable and route.primary or "")
    enable_only(cluster.replicas, route.replicas)
    local standing = STANDINGS[route.standing].writable and "current" or "doubtful"
    local line = table.concat({ cluster.name, 0, route.id, route.epoch, standing, route.primary, route.replicas }, " ")
    if line ~= cluster.line then
        cluster.line, unsaved = line, true
    end
end

local function is_better(report, other)
    if report.id == other.id and report.epoch ~= other.epoch then
        return report.epoch > other.epoch
    end
    local function score(route)
        local has_address, has_replicas = route.primary:sub(-1) ~= "=", route.replicas ~= "?"
        return 4 * STANDINGS[route.standing].rank + (has_address and 2 or 0) + (has_replicas and 1 or 0)
    end
    return score(report) > score(other)
end

local function supersedes(report, route, all_have_leader)
    if report.id ~= route.id then -- The alias has moved to another cluster.
        return STANDINGS[report.standing].has_leader
    elseif report.epoch == route.epoch then
        return report.standing ~= "unverified"
    end
    -- If no gateway of a working group has the epoch, the group was created anew, without a backup.
    return report.epoch > route.epoch or all_have_leader
end

local function decide(cluster)
    local best, with_leader = nil, 0
    for _, gateway in ipairs(gateways) do
        local report = cluster.reports[gateway]
        if report and report.expires > now() then
            with_leader = with_leader + (STANDINGS[report.standing].has_leader and 1 or 0)
            if not best or is_better(report, best) then
                best = report
            end
        end
    end
    local route = cluster.route
    if best and (not route or supersedes(best, route, with_leader == #gateways)) then
        -- A gateway that has just started knows neither replicas nor addresses.
        if route and route.id == best.id and best.replicas == "?" then
            best.replicas = route.replicas
        end
        if route and route.primary:match("^.*=") == best.primary then
            best.primary = route.primary
        end
        cluster.route = best
        apply(cluster)
    end
end

-- File access blocks HAProxy, so this runs only after a change, when the servers have their new state.
local function save()
    local lines = {}
    for _, cluster in pairs(clusters) do
        lines[#lines + 1] = cluster.line
    end
    local file = assert(io.open(STATE_FILE .. ".new", "w"))
    assert(file:write(table.concat(lines, "\n"), "\n"))
    assert(file:close())
    assert(os.rename(STATE_FILE .. ".new", STATE_FILE))
end

local function load_saved()
    local file = io.open(STATE_FILE)
    if file then
        for line in (file:read("a") or ""):gmatch("([^\n]+)\n") do
            local cluster, route = parse(line)
            if cluster then
                cluster.route, cluster.line = route, line
            end
        end
        file:close()
    end
end

local function is_stopping()
    return core.get_info().Stopping == 1
end

-- After a reload, the old process follows the routes until its last session on a primary has ended.
local function is_finished()
    if not is_stopping() then
        return false
    end
    for _, cluster in pairs(clusters) do
        if now() < cluster.held_at + 1 then -- Held connections are not sessions of a server yet.
            return false
        end
        for _, server in pairs(cluster.primary.enabled) do
            if server:get_stats().scur > 0 then
                return false
            end
        end
    end
    return true
end

-- The token is read for each stream, so a new one needs no reload.
local function identification()
    local headers = "Primacy-Router: " .. core.get_info().node .. "\r\n"
    if ROUTER_ID then
        headers = headers .. "Primacy-Router-Id: " .. ROUTER_ID .. "\r\n"
    end
    if TOKEN_FILE then
        local file = assert(io.open(TOKEN_FILE))
        local token = (file:read("a") or ""):match("primacy_%S+")
        file:close()
        headers = headers .. "Authorization: Bearer " .. assert(token, TOKEN_FILE .. " has no token") .. "\r\n"
    end
    return headers
end

-- Reads the stream of a gateway until it ends, and returns why it did.
local function read_stream(socket, gateway, path)
    socket:settimeout(SILENCE_S)
    if not socket:connect("127.0.0.1", RELAY_PORT) then
        return "the relay does not respond"
    end
    -- HTTP/1.0 has no chunks.
    local headers = "Host: localhost\r\nPrimacy-Gateway: " .. gateway .. "\r\n" .. identification()
    socket:send("GET " .. path .. " HTTP/1.0\r\n" .. headers .. "\r\n")
    local status = socket:receive("*l")
    if not (status and status:match("^HTTP/%S+ 200")) then
        return status or "no response"
    end
    while not is_finished() do
        local line = socket:receive("*l")
        if not line then
            return "the stream has ended"
        end
        -- Without its last character, the line was cut short.
        local cluster, report = parse(line:match("^(.*) ;$") or "")
        if cluster then
            cluster.reports[gateway] = report
            decide(cluster)
        end
        core.yield()
    end
end

local function follow(gateway, path)
    local logged
    while not is_finished() do
        local socket = core.tcp()
        local _, problem = pcall(read_stream, socket, gateway, path)
        -- `close` alone leaves a stream open while data arrives, and an old process would never end.
        pcall(socket.settimeout, socket, 0.001)
        socket:close()
        if problem and problem ~= logged then
            core.Warning("primacy: gateway " .. gateway .. ": " .. problem)
        end
        logged = problem
        core.msleep(RETRY_MS)
    end
    -- During a reload both processes listen, so the new one may use this relay. Its stream would never end.
    core.backends.primacy_gateways.servers[gateway]:shut_sess()
end

local function finish_start()
    core.sleep(START_S)
    for name, cluster in pairs(clusters) do
        if not cluster.route then
            core.Alert("primacy: no gateway has reported a primary of " .. name .. ", and none was saved")
        elseif not cluster.primary.list then
            core.Warning("primacy: no gateway has confirmed a primary of " .. name .. "; using " .. STATE_FILE)
            apply(cluster)
        end
    end
    starting = false
end

local function save_changes()
    while true do
        core.msleep(100)
        if unsaved and not is_stopping() then
            unsaved = false
            local saved, problem = pcall(save)
            if not saved then
                unsaved = true
                os.remove(STATE_FILE) -- It may name a former primary.
                core.Alert("primacy: cannot save routes, so a restart needs a gateway: " .. problem)
                core.sleep(60)
            end
        end
    end
end

local function backend_named(name)
    local backend = { servers = {}, spares = {}, enabled = {} }
    for server_name, server in pairs(core.backends[name].servers) do
        if server_name:match("^spare%d+$") then
            table.insert(backend.spares, server)
        else
            backend.servers[server_name] = server
        end
    end
    return backend
end

core.register_init(function()
    local path = "/routes"
    for prefix, name in os.getenv("PRIMACY_CLUSTERS"):gmatch("(%S+)=(%S+)") do
        clusters[name] = {
            name = name,
            primary = backend_named(prefix .. "_primary"),
            replicas = backend_named(prefix .. "_replicas"),
            reports = {},
            held_at = 0,
        }
        path = path .. "/" .. name
    end
    local query = "?max_lag=" .. os.getenv("PRIMACY_MAX_LAG") .. "&site=" .. (os.getenv("PRIMACY_SITE") or "")
    load_saved()
    for gateway in pairs(core.backends.primacy_gateways.servers) do
        table.insert(gateways, gateway)
        core.register_task(function()
            follow(gateway, path .. query)
        end)
    end
    table.sort(gateways)
    core.register_task(finish_start)
    core.register_task(save_changes)
end)

-- Holds a connection until the first route is in force, so that a start or a reload refuses none.
core.register_action("primacy_await_route", { "tcp-req" }, function(_, name)
    while starting and not clusters[name].primary.list do
        core.msleep(10)
    end
end, 1)

-- Holds a connection for writes also during a drain. The drain ends with its report, even if no gateway responds.
core.register_action("primacy_await_primary", { "tcp-req" }, function(_, name)
    local cluster = clusters[name]
    local function is_draining()
        return cluster.route and cluster.route.standing == "draining" and now() < cluster.route.expires
    end
    while (starting and not cluster.primary.list) or is_draining() do
        cluster.held_at = now()
        core.msleep(HOLD_MS)
    end
end, 1)
