//! Checks and runs one command of a Sentinel client.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::auth::{Credentials, DEFAULT_USER};
use raftcache_core::codec::resp::encode::Protocol;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{is, syntax_error};
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::server::ServerCommand;
use raftcache_core::redis::{command_table, sentinel_commands, syntax};
use raftcache_core::types::{Reason, RespValue};

use super::channels::EventChannels;
use super::{info, subcommands};
use crate::resp::action::Action;
use crate::resp::sentinel::address_names::ClientMasterNames;
use crate::resp::sentinel::view::{DOWN_AFTER, SentinelView};
use crate::resp::server::{self, command, hello};
use crate::resp::session::Session;
use crate::resp::shared::Resp;
use crate::resp::subscriptions::confirm;

pub(super) struct SentinelSession {
    pub(super) resp: Arc<Resp>,
    /// Its login belongs to the data ports, and stays unused.
    pub(super) session: Session,
    pub(super) channels: EventChannels,
    pub(super) master_names: ClientMasterNames,
    is_authenticated: bool,
}

impl SentinelSession {
    pub(super) fn new(resp: Arc<Resp>, session: Session) -> Self {
        let is_authenticated = resp.sentinel.port.auth.get().is_none();
        let address = session.registration.client.address().ip();
        let master_names = resp.sentinel.port.address_names.lock().connect(address);
        SentinelSession {
            resp,
            session,
            master_names,
            channels: EventChannels::default(),
            is_authenticated,
        }
    }

    /// The command's replies, or its error.
    pub(super) async fn run(&mut self, args: &[Bytes]) -> Result<Vec<RespValue>, RespValue> {
        let found =
            sentinel_commands::commands().iter().copied().find(|row| is(&args[0], row.name));
        let Some(container) = found else {
            // A cross-protocol request from a web page.
            self.session.close_after_reply = is(&args[0], "post") || is(&args[0], "host:");
            return Err(command_table::unknown(args));
        };
        let row = container.resolve(args)?;
        self.session.registration.dispatched(1, row.name);
        let view = settled_view(&self.resp).await;
        if view.master().is_none() && !matches!(row.name, "info" | "sentinel|ckquorum") {
            // No reply makes every client ask the next Sentinel: some fail at a null, and others at an error.
            self.session.close_after_reply = true;
            return Ok(Vec::new());
        }
        if !matches!(row.run, Run::Server(ServerCommand::Quit)) {
            self.check_address()?;
        }
        if !row.has_flag("no_auth") {
            self.check_authenticated()?;
        }
        let confirmations = match row.run {
            Run::Server(ServerCommand::Subscribe(kind)) => {
                self.channels.add(kind, &args[1..], &self.resp.sentinel.port.events)?
            }
            Run::Server(ServerCommand::Unsubscribe(kind)) => {
                self.channels.remove(kind, args[1..].to_vec())
            }
            Run::Server(kind) => return Ok(vec![self.reply(&view, (row, kind), args).await?]),
            _ => return Err(not_served(row)),
        };
        let counts = self.channels.counts();
        self.session.registration.client.update(|state| state.subscriptions = counts);
        Ok(confirmations.into_iter().map(|it| confirm(row.name, it)).collect())
    }

    async fn reply(
        &mut self,
        view: &SentinelView,
        (row, kind): (&'static Row, ServerCommand),
        args: &[Bytes],
    ) -> Result<RespValue, RespValue> {
        let is_subscribed = self.channels.count() > 0 && self.session.protocol == Protocol::Resp2;
        Ok(match kind {
            ServerCommand::Ping => hello::ping(is_subscribed, args),
            ServerCommand::Quit => {
                self.session.close_after_reply = true;
                RespValue::OK
            }
            _ if is_subscribed => Session::subscribed_mode_error(row),
            ServerCommand::Auth => {
                let credentials = hello::credentials(args).ok_or_else(syntax_error)?;
                self.log_in(&credentials).await?;
                RespValue::OK
            }
            ServerCommand::Hello => {
                let hello::HelloOptions { protocol, name, credentials } =
                    hello::HelloOptions::parse(self.session.protocol, args)?;
                if let Some(credentials) = credentials {
                    self.log_in(&credentials).await?;
                }
                self.check_authenticated()?;
                hello::greet(&mut self.session, protocol, name, "sentinel", None)
            }
            ServerCommand::Sentinel => {
                subcommands::run(&self.resp, view, &mut self.master_names, row, args)?
            }
            ServerCommand::Info => info::info(&self.resp, view, &args[1..]),
            ServerCommand::Role => {
                let names = self.resp.sentinel.listed_names.iter().cloned().map(RespValue::Bulk);
                RespValue::Array(vec![
                    RespValue::text("sentinel"),
                    RespValue::Array(names.collect()),
                ])
            }
            ServerCommand::Command => command::run(sentinel_commands::commands(), row, args),
            ServerCommand::Help => syntax::help(row),
            ServerCommand::Publish(_) if args[1] != "__sentinel__:hello" => {
                RespValue::error("ERR Only HELLO messages are accepted by Sentinel instances.")
            }
            ServerCommand::Acl if row.name == "acl|whoami" => {
                RespValue::text(self.session.registration.client.state().user_name())
            }
            ServerCommand::Client if row.name == "client|list" && self.hides_other_clients() => {
                RespValue::error(
                    "NOPERM in a cluster with a password, CLIENT LIST needs a sentinel.password",
                )
            }
            ServerCommand::Client if is_harmless(row, args) => {
                match server::run(&self.resp, &mut self.session, (row, kind), args.to_vec()) {
                    Action::Reply(reply) => reply,
                    _ => not_served(row),
                }
            }
            _ => not_served(row),
        })
    }

    /// If the cluster has a password, a port without one serves only what a client needs to find its nodes.
    fn hides_other_clients(&self) -> bool {
        self.resp.sentinel.port.auth.get().is_none()
            && !self.resp.front.service.auth().has_open_default()
    }

    /// Protected mode follows the cluster's user `default`, whether or not the port has a password.
    pub(super) fn check_address(&self) -> Result<(), RespValue> {
        let auth = self.resp.front.service.auth();
        auth.check_address(self.session.registration.client.address()).map_err(|error| {
            auth.denials().count_stranger(&error.reason);
            error_reply(&error)
        })
    }

    fn check_authenticated(&self) -> Result<(), RespValue> {
        match self.is_authenticated {
            true => Ok(()),
            false => Err(error_reply(&Reason::Unauthenticated.into())),
        }
    }

    /// Without a password, any credentials pass unchecked: many clients send those of the master.
    async fn log_in(&mut self, credentials: &Credentials) -> Result<(), RespValue> {
        let Some(own) = self.resp.sentinel.port.auth.get() else { return Ok(()) };
        let is_named =
            matches!(credentials, Credentials::Password { user, .. } if user != DEFAULT_USER);
        let auth = if is_named { self.resp.front.service.auth() } else { own };
        let checked = auth.log_in(credentials, self.session.login.requester(false)).await;
        let user = checked.map_err(|error| error_reply(&error))?;
        if user.is_open() {
            return Err(error_reply(&Reason::WrongPassword.into()));
        }
        self.session.registration.client.update(|state| {
            state.user = Some(user);
            state.credentials = is_named.then(|| credentials.clone());
        });
        self.is_authenticated = true;
        Ok(())
    }
}

/// The view, after a short wait if the node is about to learn its master.
async fn settled_view(resp: &Resp) -> Arc<SentinelView> {
    let mut views = resp.sentinel.port.views.subscribe();
    let settled = async {
        loop {
            let view = resp.sentinel.port.view();
            if view.master().is_some() || view.is_cut_off || views.changed().await.is_err() {
                return view;
            }
        }
    };
    tokio::time::timeout(DOWN_AFTER, settled).await.unwrap_or_else(|_| resp.sentinel.port.view())
}

/// Whether a `CLIENT` command leaves other clients alone. A filter by user would tell which users exist.
fn is_harmless(row: &Row, args: &[Bytes]) -> bool {
    match row.name.trim_start_matches("client|") {
        "list" => !args.iter().any(|arg| is(arg, "user") || is(arg, "not-user")),
        name => ["capa", "getname", "id", "info", "setinfo", "setname"].contains(&name),
    }
}

fn not_served(row: &Row) -> RespValue {
    RespValue::error(format!("ERR '{}' is not served on the Sentinel port", row.name))
}
