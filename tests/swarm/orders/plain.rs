//! The plain server of the search. It replays some events one after the other, and then answers the next one.

use super::commands::Command;
use super::event::{Event, all_normal};
use super::program::CLIENTS;
use crate::support::{Client, Flavor, Reply, Server, encode};

/// A server with a connection for each client that may watch, and one for everything else.
pub(super) struct Plain {
    _server: Server,
    main: Client,
    watching: Vec<Client>,
    ids: Vec<String>,
    /// The events that the server has replayed; `None` if its state is another one.
    at: Option<Vec<usize>>,
}

impl Plain {
    /// Starts the server.
    pub(super) fn start() -> Self {
        let server = Server::start(Flavor::Redis, &[]);
        let mut watching: Vec<Client> = (0..CLIENTS).map(|_| server.client()).collect();
        let id = |client: &mut Client| match client.call("CLIENT ID") {
            Reply::Integer(id) => id.to_string(),
            other => panic!("{other:?} is no id"),
        };
        let ids = watching.iter_mut().map(id).collect();
        Self { main: server.client(), _server: server, watching, ids, at: None }
    }

    /// Switches all connections to this version of the protocol.
    pub(super) fn speak(&mut self, resp3: bool) {
        let hello = if resp3 { "HELLO 3" } else { "HELLO 2" };
        std::iter::once(&mut self.main).chain(&mut self.watching).for_each(|client| drop(client.call(hello)));
        self.at = None;
    }

    /// Whether `command` never changes anything.
    pub(super) fn only_reads(&mut self, command: &Command) -> bool {
        let info = self.main.call(&["COMMAND", "INFO", &command[0]]);
        let flags = info.items().and_then(|commands| commands.first()?.items()?.get(2)?.items()).unwrap_or_default();
        flags.contains(&Reply::Simple("readonly".to_owned()))
    }

    /// The server's replies to the event `next`, after exactly the events of `order`.
    pub(super) fn ask(&mut self, events: &[Event], order: &[usize], next: usize) -> Vec<Reply> {
        if self.at.as_deref() != Some(order) {
            self.bring_to(events, order);
        }
        let event = &events[next];
        let replies = if event.watches() || event.ends_watch() && event.client < CLIENTS {
            call(&mut self.watching[event.client], event)
        } else {
            call(&mut self.main, event)
        };
        self.at = Some([order, &[next]].concat());
        replies
    }

    /// A text of the whole state: the data, and which of the clients' watches are broken.
    pub(super) fn state(&mut self, events: &[Event], order: &[usize]) -> String {
        if self.at.as_deref() != Some(order) {
            self.bring_to(events, order);
        }
        let digest = self.main.call(&["EVAL", STATE, "0"]).text().expect("a digest");
        let clients = self.main.call("CLIENT LIST").text().expect("a list");
        let flags = clients.lines().filter_map(|line| {
            let (id, rest) = line.strip_prefix("id=")?.split_once(' ')?;
            let (_, flags) = rest.split_once("flags=")?;
            self.ids.iter().any(|own| own == id).then(|| flags.split(' ').next())?
        });
        format!("{digest} {}", flags.collect::<Vec<_>>().join(" "))
    }

    /// Empties the server and replays the events of `order`, whose replies are known.
    fn bring_to(&mut self, events: &[Event], order: &[usize]) {
        self.watching.iter_mut().for_each(|client| client.must_ok("UNWATCH"));
        let (mut bytes, mut replies) = (encode("FLUSHDB"), 1);
        for (place, event) in order.iter().map(|number| &events[*number]).enumerate() {
            let ends = |later: &usize| events[*later].client == event.client && events[*later].ends_watch();
            if event.is_broken() {
                continue;
            }
            if !event.watches() {
                let requests = requests(event);
                replies += requests.iter().map(Vec::len).sum::<usize>();
                bytes.extend(requests.concat().concat());
            } else if !order[place..].iter().any(ends) {
                receive(&mut self.main, &std::mem::take(&mut bytes), std::mem::take(&mut replies));
                call(&mut self.watching[event.client], event);
            }
        }
        receive(&mut self.main, &bytes, replies);
        self.at = Some(order.to_vec());
    }
}

/// The replies to the commands of `event`, normalised.
fn call(client: &mut Client, event: &Event) -> Vec<Reply> {
    let requests = requests(event);
    let mut replies = receive(client, &requests.concat().concat(), requests.iter().map(Vec::len).sum()).into_iter();
    let one = |request: &Vec<Vec<u8>>| {
        let reply = replies.by_ref().nth(request.len() - 1);
        match reply {
            Some(Reply::Array(mut items)) if request.len() > 1 => items.swap_remove(0),
            reply => reply.expect("a reply to each command"),
        }
    };
    let replies = requests.iter().map(one).collect();
    all_normal(&event.commands, replies)
}

/// The requests for each command of `event`. A blocking command goes into a MULTI, where it does not block.
fn requests(event: &Event) -> Vec<Vec<Vec<u8>>> {
    let waits = |command: &Command| !event.ends_watch() && command[0].starts_with('B') && !command[0].starts_with("BIT");
    let request =
        |command| if waits(command) { vec![encode("MULTI"), encode(&command[..]), encode("EXEC")] } else { vec![encode(&command[..])] };
    event.commands.iter().map(request).collect()
}

fn receive(client: &mut Client, bytes: &[u8], replies: usize) -> Vec<Reply> {
    client.send_raw(bytes);
    (0..replies).map(|_| client.receive()).collect()
}

/// A digest of everything that clients can observe, except what depends on the clock.
const STATE: &str = "
local all = {}
local function add(...) for _, part in ipairs({...}) do all[#all + 1] = tostring(part) end end
local function deep(part) if type(part) == 'table' then add('(') for _, one in ipairs(part) do deep(one) end add(')') else add(part) end end
local names = redis.call('KEYS', '*')
table.sort(names)
for _, key in ipairs(names) do
    local kind = redis.call('TYPE', key).ok
    add(key, kind, math.floor(math.min(redis.call('TTL', key), 1000000) / 1000 + 0.5))
    if kind == 'string' then add(redis.call('GET', key))
    elseif kind == 'list' then deep(redis.call('LRANGE', key, 0, -1))
    elseif kind == 'set' then local items = redis.call('SMEMBERS', key) table.sort(items) deep(items)
    elseif kind == 'zset' then deep(redis.call('ZRANGE', key, 0, -1, 'WITHSCORES'))
    elseif kind == 'hash' then
        local fields = redis.call('HKEYS', key) table.sort(fields)
        for _, field in ipairs(fields) do add(field, redis.call('HGET', key, field)) end
    elseif kind == 'stream' then
        local info = redis.call('XINFO', 'STREAM', key)
        for place = 1, #info, 2 do if type(info[place + 1]) ~= 'table' and not info[place]:find('radix') then add(info[place + 1]) end end
        deep(redis.call('XRANGE', key, '-', '+'))
        for _, group in ipairs(redis.call('XINFO', 'GROUPS', key)) do
            deep(group)
            for _, entry in ipairs(redis.call('XPENDING', key, group[2], '-', '+', 100)) do add(entry[1], entry[2], entry[4]) end
            for _, consumer in ipairs(redis.call('XINFO', 'CONSUMERS', key, group[2])) do add(consumer[2]) end
        end
    end
end
return redis.sha1hex(table.concat(all, ' '))";
