//! A client's line in `CLIENT LIST`, `CLIENT INFO` and `ACL LOG`.

use std::fmt::Write as _;
use std::net::SocketAddr;

use super::{BufferSizes, Client, ClientState, ClientType};

/// The line of a script, or of a client of gRPC or HTTP. Libraries require every field.
pub(crate) fn unlisted_client(address: Option<SocketAddr>, user: &str) -> String {
    let client = Client::unlisted(0);
    let addresses =
        [address, None].map(|at| at.map_or_else(|| "?:0".to_owned(), |at| at.to_string()));
    // After a wrong password, the name is any text.
    let user = user.replace(|c: char| c.is_whitespace() || c == '=', "?");
    client.render_as(&ClientState::default(), &user, addresses, false)
}

impl Client {
    /// The field `flags` of `CLIENT LIST`.
    pub(in crate::resp) fn flags(&self, state: &ClientState) -> String {
        let marks = [
            (state.is_monitor, 'O'),
            (state.kind() == ClientType::PubSub, 'P'),
            (state.queued.is_some(), 'x'),
            (state.blocked || self.is_waiting(), 'b'),
            (state.tracking.redirect.is_some(), 't'),
            (state.tracking.has_broken_redirect, 'R'),
            (state.tracking.is_broadcast, 'B'),
            (self.unix_socket.is_some(), 'U'),
            (state.readonly, 'r'),
            (state.no_evict, 'e'),
            (state.no_touch, 'T'),
        ];
        let marks: String = marks.into_iter().filter(|(is, _)| *is).map(|(_, mark)| mark).collect();
        if marks.is_empty() { "N".to_owned() } else { marks }
    }

    /// The reply to `CLIENT INFO`, with the fields of Redis 7.2 in their order. go-redis refuses unknown fields in this
    /// reply, but does not parse `CLIENT LIST`.
    pub(in crate::resp) fn line(&self) -> String {
        self.render(false)
    }

    pub(super) fn render(&self, has_valkey_fields: bool) -> String {
        let state = self.state();
        self.render_as(&state, state.user_name(), self.listed_addresses(), has_valkey_fields)
    }

    fn render_as(
        &self,
        state: &ClientState,
        user: &str,
        [peer, local]: [String; 2],
        has_valkey_fields: bool,
    ) -> String {
        let [sub, psub, ssub] = state.subscriptions;
        let flags = self.flags(state);
        let command = if state.last_command.is_empty() { "NULL" } else { state.last_command };
        let multi = state.queued.map_or(-1, |queued| i64::try_from(queued).unwrap_or(i64::MAX));
        let fd = self.endpoints.fd;
        let (age_ms, idle_ms) = (self.age_ms(), self.idle_ms());
        let BufferSizes { input, input_free, arguments, queued, output, output_capacity } =
            state.buffers;
        let all = state.buffers.client_bytes();
        let [read, written, ..] = self.traffic.added_to([0; 4]);
        let commands = state.reset_calls + state.usage.calls();
        let [capa, watch, totals] = match has_valkey_fields {
            true => [
                format!(" capa={}", if state.understands_redirect { "r" } else { "" }),
                format!(" watch={}", state.watched),
                format!(" tot-net-in={read} tot-net-out={written} tot-cmds={commands}"),
            ],
            false => Default::default(),
        };
        let (id, events) = (self.id, if output > 0 { "rw" } else { "r" });
        let mut line = String::new();
        // Writing into a string cannot fail. Replies are no list of buffers here: that is empty.
        let _ = write!(
            line,
            "id={id} addr={peer} laddr={local} fd={fd} name={} age={} idle={} flags={flags}{capa} db={} sub={sub} \
             psub={psub} ssub={ssub} multi={multi}{watch} qbuf={input} qbuf-free={input_free} argv-mem={arguments} \
             multi-mem={queued} rbs={output_capacity} rbp={} obl={output} oll=0 omem=0 tot-mem={all} \
             events={events} cmd={command} user={user} redir={} resp={} lib-name={} lib-ver={}{totals}",
            state.name,
            age_ms / 1_000,
            idle_ms / 1_000,
            state.database,
            state.output_peak,
            state.tracking.redirect_id(),
            state.protocol.number(),
            state.library,
            state.library_version,
        );
        line.push('\n');
        line
    }
}
