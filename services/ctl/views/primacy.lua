-- Made by `primacy router haproxy-script`. Enables the servers to which the gateways of primacy route applications.
--
-- One task per gateway reads its stream of routes (docs/reference/http.md, "The stream of routes"). Servers change only when a
-- report arrives, so they keep their state while no gateway responds.
-- A gateway may also ask whether HAProxy can connect to a server, before and after its promotion.
--
-- New connections for writes are held during a drain, during a failover, and while the primary accepts none. Time alone
-- never releases them, because the server may be read-only: they are closed instead, which fails their login.
--
-- There are no locks: HAProxy runs one task at a time, and `tune.lua.forced-yield` lets each finish its line.

local RELAY_PORT = assert(tonumber(os.getenv("PRIMACY_RELAY_PORT")), "generate haproxy.cfg with `primacy router haproxy`")
local STATE_FILE = os.getenv("PRIMACY_STATE_FILE")
local TOKEN_FILE = os.getenv("PRIMACY_TOKEN_FILE")
local ROUTER_ID = os.getenv("PRIMACY_ROUTER_ID") -- Unique, and the same when this router returns at another address.
local START_S = 2 -- The saved routes may be old, so the gateways get this long to answer first.
local SILENCE_S = 4 -- A gateway sends a line every second.
local RETRY_MS = 500
local LOOKUP_S = 2 -- Between lookups of the name of a gateway that does not respond.
local HOLD_MS = 3 -- Interval at which a held connection is checked.
local MAX_HOLD_S = 10 -- From the first held connection, so that a long outage does not use up those for reads.
local RECONNECT_MS = 200 -- Between attempts to reach a primary that has not accepted a connection.
local CHECKS_PER_S = 8000 -- Of all held connections together. 800 of them took a core at the interval above.
local LOGIN_S = 1.2 -- For each step of a login. A little more than `timeout connect`.
local SHARED_S = 0.2
local WATCH_S = 2 -- Between readings of the counters of a primary.
local WATCH_PAUSE_S = 20 -- After a login that these counters have caused. The server may log each one.

-- Within an epoch, the report with the highest rank decides.
local STANDINGS = {
    replaced = { rank = 8, has_leader = true, failing_over = true },
    closed = { rank = 7, has_leader = true },
    draining = { rank = 6, has_leader = true, writable = true },
    current = { rank = 5, has_leader = true, writable = true },
    abandoned = { rank = 4, failing_over = true },
    followed = { rank = 3, writable = true },
    doubtful = { rank = 2 },
    unverified = { rank = 1, writable = true },
}

local gateways = {} -- Names of the servers of the relay.
local failures = {} -- How often the stream of each gateway has ended, or could not be opened.
local clusters = {} -- By name: the backends, the last report of each gateway, and the route in force.
local logins = {} -- The last login at each address: when it has ended, its problem, and who has asked for it.
local starting = true
local unsaved = false
local last_check = 0 -- The latest time at which a held connection will be checked.

local function now()
    local time = core.now()
    return time.sec + time.usec / 1e6
end

local function parse(line)
    local name, valid_s, id, epoch, standing, drain_s, primary, replicas =
        line:match("^(%S+) (%S+) (%S+) (%d+) (%a+)=?([%d.]*) (%S+:%d+=%S*) ?(.*)$")
    if clusters[name] and STANDINGS[standing] and tonumber(valid_s) then
        return clusters[name], {
            expires = now() + tonumber(valid_s),
            drain_end = now() + (tonumber(drain_s) or 0),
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

-- Returns the IP address of a server of HAProxy, without brackets and port.
local function address_of(server)
    return (server:get_addr() or ""):match("^%[?(.-)%]?:%d+$") or ""
end

-- Gives a server an address, if one is known. Its sessions at another one are closed: that may be a replica by now.
local function move(server, endpoint, address)
    if address == "" then
        return
    end
    local former = address_of(server)
    server:set_addr(address, endpoint:match("%d+$"))
    if former ~= address and server:get_stats().scur > 0 then
        server:shut_sess()
        -- HAProxy 3 applies an address in a later turn, and connects to the former one until then.
        if address_of(server) == former then
            core.register_task(function()
                core.yield()
                server:shut_sess()
            end)
        end
    end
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
            move(server, endpoint, kept[endpoint])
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
            move(server, endpoint, address)
            server:set_ready()
            backend.enabled[endpoint] = server
        else
            core.Warning("primacy: no address or no spare server for " .. endpoint .. "; generate haproxy.cfg again")
        end
    end
    local hold = backend.servers.hold
    if hold and next(backend.enabled) then
        hold:set_ready()
    elseif hold then
        hold:set_maint() -- Its sessions end with those on the primary, to which they lead.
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
        -- A node that cannot reach the servers offers none for reads.
        local has_readers = has_replicas and (" " .. route.replicas):find(" [^!]") ~= nil
        local details = (has_address and 4 or 0) + (has_readers and 2 or 0) + (has_replicas and 1 or 0)
        return 8 * STANDINGS[route.standing].rank + details
    end
    return score(report) > score(other)
end

local function supersedes(report, route, all_have_leader)
    if report.id ~= route.id then -- The alias has moved to another cluster.
        return STANDINGS[report.standing].has_leader
    elseif report.epoch == route.epoch then
        return report.standing ~= "unverified"
    end
    -- If no gateway of a working group has the epoch, the group was created again, without a backup.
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
        -- A gateway that has just started knows neither replicas nor addresses, and it has none for a silent server.
        if route and route.id == best.id and best.replicas == "?" then
            best.replicas = route.replicas
        end
        if route and route.primary:match("^.*=") == best.primary then
            best.primary = route.primary
        end
        if route and (route.id ~= best.id or route.epoch ~= best.epoch) then
            cluster.drain, cluster.suspect, cluster.hold_end = nil, nil, nil
        end
        if not route or route.id ~= best.id or route.epoch ~= best.epoch then
            cluster.routed_at = now()
        end
        cluster.route = best
        apply(cluster)
    end
end

local function must_hold(cluster)
    local route = cluster.route
    return route and (cluster.drain or cluster.suspect == route.primary or STANDINGS[route.standing].failing_over)
end

local function note_end_of_hold(cluster)
    if not must_hold(cluster) then
        cluster.hold_end = nil
    end
end

-- Begins or ends a drain, after `decide`. A busy gateway may not know of it yet, so until the deadline only one that has
-- reported it can end it.
local function note_drain(cluster, gateway, report)
    local route, drain = cluster.route, cluster.drain
    if not route or report.id ~= route.id or report.epoch ~= route.epoch then
        return
    elseif report.standing == "draining" then
        cluster.drain = drain or { reported_by = {} }
        cluster.drain.deadline, cluster.drain.reported_by[gateway] = report.drain_end, true
    elseif drain and route.standing ~= "draining" then
        local has_leader = STANDINGS[report.standing].has_leader
        local is_overdue = now() > drain.deadline and (has_leader or report.standing == "followed")
        if is_overdue or (has_leader and drain.reported_by[gateway]) then
            cluster.drain = nil
        end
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

-- Calls a function with a new socket, and returns its result or its error.
local function with_socket(use, ...)
    local socket = core.tcp()
    local _, result, detail = pcall(use, socket, ...)
    -- `close` alone leaves a stream open while data arrives, and an old process would never end.
    pcall(socket.settimeout, socket, 0.001)
    socket:close()
    return result, detail
end

-- Sends a request to a gateway, and returns why it has failed, if it has.
local function request(socket, gateway, path)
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
end

-- Returns the payload and the number of the next packet of MySQL's protocol, or nothing.
local function read_packet(socket)
    local header = socket:receive(4)
    if header and #header == 4 then
        local length, number = string.unpack("<I3B", header)
        return length < 4096 and socket:receive(length) or nil, number
    end
end

-- For other plugins, such as ed25519, an empty password is a broken handshake.
local TAKES_EMPTY_PASSWORD = { mysql_native_password = true, caching_sha2_password = true, sha256_password = true }

-- Returns why a server does not greet this host, if it does not; calls `on_connection` if it accepts the connection.
-- The login is then completed, and denied: MySQL blocks a host after `max_connect_errors` unfinished ones. The second
-- result is true if this login does not count as such.
local function why_no_greeting(socket, address, on_connection)
    socket:settimeout(LOGIN_S)
    if not socket:connect(address) then
        return "no connection to " .. address
    elseif on_connection then
        on_connection()
    end
    local greeting = read_packet(socket)
    if not greeting then
        return "no greeting from " .. address
    elseif greeting:byte(1) == 0xff then
        return "error " .. string.unpack("<I2", greeting, 2) .. ", " .. greeting:sub(4)
    end
    -- The capabilities are LONG_PASSWORD, PROTOCOL_41, SECURE_CONNECTION and PLUGIN_AUTH. The password is empty.
    local login = string.pack("<I4I4Bc23zBz", 0x88201, 4096, 33, "", "primacy_router_check", 0, "mysql_native_password")
    socket:send(string.pack("<I3B", #login, 1) .. login)
    local response, number = read_packet(socket)
    if response and response:byte(1) == 0xfe then -- The server asks for another plugin.
        socket:send(string.pack("<I3B", 0, number + 1))
        return nil, read_packet(socket) and TAKES_EMPTY_PASSWORD[response:match("^.([%w_]*)")]
    end
    return nil, response ~= nil
end

-- Returns why `enable_only` could not route writes to a server, if it could not, and whether to check it again is safe.
local function why_unreachable(backend, endpoint, address, asker)
    local server = backend.enabled[endpoint] or backend.servers[endpoint]
    if not server and (address == "" or #backend.spares == 0) then
        return "it has no address or no spare server for it"
    end
    address = address == "" and server:get_addr() or address .. endpoint:match(":%d+$")
    -- All gateways ask at the same time, and share one login. One that asks again wants to know what is true now.
    local login = logins[address]
    if not login or (login.ended and (login.askers[asker] or now() > login.ended + SHARED_S)) then
        login = { askers = {} }
        logins[address] = login
        login.problem, login.is_repeatable = with_socket(why_no_greeting, address)
        login.ended = now()
    end
    login.askers[asker] = true
    while not login.ended do
        core.msleep(2)
    end
    return login.problem, login.is_repeatable
end

local function encoded(text)
    return (text:gsub("[^%w.:-]", function(character)
        return string.format("%%%02X", character:byte())
    end))
end

-- Answers a question of a gateway in a task of its own, so that routes are not delayed.
local function answer(gateway, line)
    local id, name, endpoint, address = line:match("^%? (%x+) (%S+) (%S+:%d+)=(%S*)$")
    local cluster = clusters[name]
    if cluster then
        core.register_task(function()
            local problem, is_repeatable = why_unreachable(cluster.primary, endpoint, address, gateway)
            local primary = cluster.route and cluster.route.primary:match("^(.*)=") or ""
            local query = "?answer=" .. id .. "&primary=" .. primary .. "&error=" .. encoded(problem or "")
            query = query .. "&age=" .. math.floor((now() - cluster.routed_at) * 1000)
            query = query .. (is_repeatable and "&repeatable=1" or "")
            with_socket(request, gateway, "/routes/" .. name .. query)
        end)
    end
end

-- The errors with which a server greets a host that it has blocked, or that has no account.
local REJECTS_HOST = { ["1129"] = true, ["1130"] = true }

-- Makes the gateways ask about the primary if it rejects this host. HAProxy counts such connections as successful.
-- The server speaks first, so their sign is new sessions without a byte from any client.
local function watch_primary(cluster)
    local last = {}
    while not is_finished() do
        core.sleep(WATCH_S)
        local endpoint, server = next(cluster.primary.enabled)
        local stats = server and server:get_stats() or {}
        if stats.stot and last.stot and stats.stot > last.stot and stats.bin == last.bin then
            local problem = why_unreachable(cluster.primary, endpoint, "", cluster)
            if problem and REJECTS_HOST[problem:match("^error (%d+)")] then
                for _, gateway in ipairs(gateways) do
                    with_socket(request, gateway, "/routes/" .. cluster.name .. "?rejected=1")
                end
            end
            core.sleep(WATCH_PAUSE_S)
        end
        last = stats
    end
end

-- Reads the stream of a gateway until it ends, and returns why it did.
local function read_stream(socket, gateway, path)
    local problem = request(socket, gateway, path)
    if problem then
        return problem
    end
    while not is_finished() do
        local line = socket:receive("*l")
        if not line then
            return "the stream has ended"
        end
        -- Without its last character, the line was cut short.
        line = line:match("^(.*) ;$") or ""
        local cluster, report = parse(line)
        if cluster then
            cluster.reports[gateway] = report
            decide(cluster)
            note_drain(cluster, gateway, report)
            note_end_of_hold(cluster)
        else
            answer(gateway, line)
        end
        core.yield()
    end
end

local function follow(gateway, path)
    local logged
    while not is_finished() do
        local problem = with_socket(read_stream, gateway, path)
        if problem and problem ~= logged then
            core.Warning("primacy: gateway " .. gateway .. ": " .. problem)
        end
        logged = problem
        failures[gateway] = (failures[gateway] or 0) + 1
        core.msleep(RETRY_MS)
    end
    -- During a reload both processes listen, so the new one may use this relay. Its stream would never end.
    core.backends.primacy_gateways.servers[gateway]:shut_sess()
end

-- Returns the lines of a file without their comments, each as a list of words.
local function read_words(path)
    local file, lines = io.open(path), {}
    for line in (file and file:read("a") or ""):gmatch("[^\n]+") do
        local words = {}
        for word in line:match("^[^#]*"):lower():gmatch("%S+") do
            words[#words + 1] = word
        end
        lines[#lines + 1] = words
    end
    if file then
        file:close()
    end
    return lines
end

-- Returns the address of a name in /etc/hosts, or nothing. Of several, the present one stays.
local function from_hosts_file(name, present)
    local first
    for _, words in ipairs(read_words("/etc/hosts")) do
        for index = 2, #words do
            if words[index] == name and words[1] == present then
                return present
            end
            first = first or (words[index] == name and words[1]) or nil
        end
    end
    return first
end

-- Returns the names to ask a name server for, in the order of resolv.conf(5).
local function with_search_domains(name)
    local names, ndots = {}, 1
    for _, words in ipairs(read_words("/etc/resolv.conf")) do
        if words[1] == "search" or words[1] == "domain" then
            names = {}
            for index = 2, #words do
                names[#names + 1] = name .. "." .. words[index]:gsub("%.$", "")
            end
        elseif words[1] == "options" then
            ndots = tonumber(table.concat(words, " "):match("ndots:(%d+)")) or ndots
        end
    end
    table.insert(names, select(2, name:gsub("%.", "")) >= ndots and 1 or #names + 1, name)
    return names
end

-- Returns the address of a name in DNS, and whether it has one. A single result is an error.
local function from_dns(socket, name, family)
    socket:settimeout(SILENCE_S)
    if socket:connect("127.0.0.1", RELAY_PORT) then
        socket:send("GET /address/" .. family .. " HTTP/1.0\r\nPrimacy-Name: " .. name .. "\r\n\r\n")
        local address = (socket:receive("*a") or ""):match("^HTTP/%S+ 200.-\r\n\r\n([%x.:]+)$")
        return address, address ~= nil
    end
end

local function look_up(name, present)
    local listed = from_hosts_file(name, present)
    for _, full_name in ipairs(listed and {} or with_search_domains(name)) do
        local address, is_found = with_socket(from_dns, full_name, present:find(":") and "ipv6" or "ipv4")
        if is_found then
            return address
        end
    end
    return listed
end

-- Resolves the name of a gateway again after its stream has failed: its node may have restarted with another address.
-- This is a task of its own, so that a name server that hangs delays no stream.
local function follow_name(gateway, name)
    local server, seen = core.backends.primacy_gateways.servers[gateway], nil
    while not is_finished() do
        if failures[gateway] ~= seen then
            seen = failures[gateway]
            local present = address_of(server)
            local address = look_up(name, present)
            if address and address ~= present then
                core.Warning("primacy: gateway " .. gateway .. ": " .. name .. " now has the address " .. address)
                server:set_addr(address, server:get_addr():match("%d+$"))
            end
        end
        core.sleep(LOOKUP_S)
    end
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
            routed_at = now(),
        }
        path = path .. "/" .. name
        core.register_task(function()
            watch_primary(clusters[name])
        end)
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
    for gateway, name in (os.getenv("PRIMACY_NODE_NAMES") or ""):gmatch("(%S+)=(%S+)") do
        core.register_task(function()
            follow_name(gateway, (name:lower():gsub("%.$", "")))
        end)
    end
    core.register_task(finish_start)
    core.register_task(save_changes)
end)

-- Makes HAProxy call an action again soon.
--
-- An action must not use `core.msleep`. HAProxy 2.6 reads the clock again when Lua yields, and then drops a timer that
-- has expired meanwhile. On a busy host, the connection would wait for the whole `inspect-delay`.
local function hold()
    local time = now()
    last_check = math.min(math.max(last_check + 1 / CHECKS_PER_S, time + HOLD_MS / 1000), time + 0.5)
    act.wake_time(math.ceil((last_check - time) * 1000))
    return act.YIELD
end

-- Holds a connection until the first route is in force, so that a start or a reload refuses none.
core.register_action("primacy_await_route", { "tcp-req" }, function(_, name)
    if starting and not clusters[name].primary.list then
        return hold()
    end
    return act.CONTINUE
end, 1)

-- Holds new connections after one has not reached the primary, until that accepts connections or is replaced.
-- This needs no gateway: the cause may be one lost packet, or a fault that no node sees.
core.register_action("primacy_suspect_primary", { "tcp-req" }, function(_, name)
    local cluster = clusters[name]
    local _, server = next(cluster.primary.enabled)
    if not server or cluster.suspect == cluster.route.primary then
        return act.CONTINUE
    end
    local suspect, address = cluster.route.primary, server:get_addr()
    local function end_suspicion()
        if cluster.suspect == suspect then
            cluster.suspect = nil
            note_end_of_hold(cluster)
        end
    end
    cluster.suspect = suspect
    core.register_task(function()
        local is_reached = false
        while not is_reached and cluster.route.primary == suspect and not is_finished() do
            with_socket(why_no_greeting, address, function()
                is_reached = true
                end_suspicion()
            end)
            core.msleep(RECONNECT_MS)
        end
        if not is_reached then
            end_suspicion()
        end
    end)
    return act.CONTINUE
end, 1)

-- Holds a connection for writes. The next rule rejects it if it is still marked, also at the end of `inspect-delay`.
core.register_action("primacy_await_primary", { "tcp-req" }, function(txn, name)
    local cluster = clusters[name]
    local is_held = must_hold(cluster) or (starting and not cluster.primary.list)
    txn:set_var("txn.primacy_held", is_held and 1 or 0)
    if is_held then
        cluster.hold_end = cluster.hold_end or now() + MAX_HOLD_S
        if now() < math.max(cluster.hold_end, cluster.drain and cluster.drain.deadline or 0) then
            cluster.held_at = now()
            return hold()
        end
    else
        cluster.hold_end = nil
    end
    return act.CONTINUE
end, 1)
